"""The images and volumes that nodes store for containers."""
