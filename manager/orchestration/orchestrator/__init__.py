"""The orchestrator, which creates, replaces and removes the tasks of services."""
