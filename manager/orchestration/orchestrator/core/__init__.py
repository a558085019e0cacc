"""Orchestration logic for services and jobs, as pure functions of the cluster state."""
