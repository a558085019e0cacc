"""The worker: the node agent and the engines that run its tasks."""
