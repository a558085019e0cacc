"""Tables and documents for CLI output, rendered by the CLI or by a manager on its behalf."""
