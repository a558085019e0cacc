"""Pure logic shared by both engines."""
