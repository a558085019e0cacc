"""Detects a Compose project directory, without the slow imports that reading its files needs."""

from __future__ import annotations

import os

from skep.domain.compose_files import NAMES

_ENV_LIMIT_BYTES = 1 << 20


def is_in_project() -> bool:
    """Return whether `docker compose` would find a Compose file from the current directory."""
    if os.environ.get("COMPOSE_FILE") or _has_compose_file_variable():
        return True
    try:
        directory = os.getcwd()
    except OSError:
        return False
    while not any(os.path.isfile(os.path.join(directory, name)) for name in NAMES):
        directory, child = os.path.split(directory)
        if not child:
            return False
    return True


def _has_compose_file_variable() -> bool:
    """Return whether `.env` in the current directory sets COMPOSE_FILE."""
    if not os.path.isfile(".env"):
        return False
    try:
        with open(".env", "rb") as file:
            lines = file.read(_ENV_LIMIT_BYTES).removeprefix(b"\xef\xbb\xbf").splitlines()
    except OSError:
        return False
    keys = (line.replace(b":", b"=").partition(b"=")[0].split() for line in lines)
    return any(key in ([b"COMPOSE_FILE"], [b"export", b"COMPOSE_FILE"]) for key in keys)
