"""Loading of command input files."""
