"""Transaction functions for control API mutations, and response builders for reads."""
