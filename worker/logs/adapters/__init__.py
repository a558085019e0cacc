"""Access to the directory of retained logs."""
