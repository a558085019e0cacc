"""The sockets of held connections, in both data planes."""
