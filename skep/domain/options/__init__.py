"""All service options and the types of their values."""
