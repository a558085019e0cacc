"""What a change does to the storage that services mount."""
