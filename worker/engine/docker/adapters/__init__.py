"""Adapters that call the Docker Engine API or manage container files on the node."""
