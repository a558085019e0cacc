"""The documentation's commands are complete, and the code that runs them works."""
