"""When image checks run, what limits them, and how their results are stored."""
