"""Notifies administrators of problems in the cluster. Imported only once a channel exists."""
