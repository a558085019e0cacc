"""Exports and imports, which transfer a volume's files or a dump through a client."""
