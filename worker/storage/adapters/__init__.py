"""Storage driver implementations and their supporting adapters."""
