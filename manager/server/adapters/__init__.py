"""Host adapters for a manager: metrics, identity files, and unlocking."""
