"""Human-readable text for events, service status, diagnoses and suggested fixes."""
