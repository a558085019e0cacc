"""Address pools and the allocation passes for networks, services and tasks."""
