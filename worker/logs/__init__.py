"""The retained logs of removed tasks."""
