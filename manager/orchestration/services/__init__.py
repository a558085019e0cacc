"""Rules for changing service rows, such as spec revisions and job runs."""
