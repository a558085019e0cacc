"""Identifies the directory that a deploy comes from.

The ID is derived from the directory itself, because a marker inside it would be copied with it. It
is keyed with a random value that stays on this machine, so it reveals nothing about the path.
"""

from __future__ import annotations

import hashlib
import os

from skep import portability
from skep.cli.context import connection_cache
from skep.client.adapters.stackfiles import STDIN, Sources, find_directory

FILE = "working-copies.json"


def identify(sources: Sources) -> str:
    """Return the ID of a project's directory, or "" if the project is not in one.

    If the cache is lost or cannot be written, the ID changes, which only causes a confirmation.
    """
    if STDIN in sources.paths:
        return ""
    path = os.path.realpath(find_directory(sources))
    try:
        state = path, *portability.read_inode(path)
    except OSError:
        return ""
    if not (key := connection_cache.read(FILE).get("key")):
        connection_cache.write(FILE, "key", key := os.urandom(16).hex())
    return hashlib.sha256(repr((key, state)).encode()).hexdigest()[:32]
