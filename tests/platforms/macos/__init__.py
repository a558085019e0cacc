"""On PYTHONPATH, this directory makes Python for Linux resemble Python for macOS."""
