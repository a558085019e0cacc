"""An OCI runtime that starts a container in the network namespace that Skep created for it.

It wraps runc with two scripts that are installed on the dockerd host: `skep-runtime`, which
forwards every command except `create` to runc, and `create.py`.
"""
