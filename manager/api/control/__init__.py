"""The control API, which the CLI and Python clients call."""
