"""The client on Windows, under Wine, and on a simulated macOS."""
