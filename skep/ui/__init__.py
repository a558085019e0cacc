"""The web UI: its view models, its actions, and its HTTP server.

The server is stateless. It reads the cluster through the client and streams changes to browsers.
`skep ui` runs it on the user's machine, and managers serve the same UI.
"""
