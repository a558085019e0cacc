"""Node-side components of the built-in registry.

They receive pushed images, store them, and serve them to the engine and other nodes.
"""
