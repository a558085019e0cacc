"""The web page, served by a manager to users who log in by a link."""
