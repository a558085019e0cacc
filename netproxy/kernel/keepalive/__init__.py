"""Moves HTTP/1.1 clients off the tasks that have lost their traffic."""
