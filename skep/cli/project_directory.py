"""Detects a Compose project directory, without the slow imports that reading its files needs."""

from __future__ import annotations

import os

# In Compose's order of preference.
_NAMES = ("compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml")


def is_in_project() -> bool:
    """Return whether `docker compose` would find a Compose file from the current directory."""
    if os.environ.get("COMPOSE_FILE"):
        return True
    try:
        directory = os.getcwd()
    except OSError:
        return False
    while not any(os.path.isfile(os.path.join(directory, name)) for name in _NAMES):
        directory, child = os.path.split(directory)
        if not child:
            return False
    return True
