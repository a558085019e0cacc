"""Permission checks, admission checks, redaction and audit entries."""
