"""The node's part of the built-in registry: receives pushed images, stores them, and serves them to
the engine and other nodes.
"""
