"""The part of backups and restores that runs on nodes. The agent imports it on first use."""
