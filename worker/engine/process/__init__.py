"""The process engine, which runs tasks as ordinary processes on the node."""
