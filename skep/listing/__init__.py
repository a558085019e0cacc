"""Tables and documents for CLI output, rendered on either the client or the server."""
