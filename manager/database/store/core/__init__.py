"""The pure logic of the database: tables, commands, transactions, and snapshots."""
