"""Socket, namespace, file and process I/O for the DNS server."""
