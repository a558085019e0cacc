"""One trial of each benchmark."""
