"""The web UI, served by a manager to users who log in with a link."""
