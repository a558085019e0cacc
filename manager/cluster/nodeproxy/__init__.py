"""The `skep.v1.Execution` service, which proxies client streams to nodes.

It serves exec, stats, file copies, volume operations and image pushes.
"""
