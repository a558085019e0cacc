"""The orchestrator, which creates tasks for services, replaces failed tasks and removes excess
tasks.
"""
