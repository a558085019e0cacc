"""The pure logic of scheduled backups."""
