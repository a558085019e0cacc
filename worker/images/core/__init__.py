"""Pure logic for image distribution."""
