"""Rebuilds a lost cluster from the backups at a destination."""
