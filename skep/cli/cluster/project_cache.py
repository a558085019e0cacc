"""Remembers the project name of a directory, so that `skep ps` can take the fast path.

Reading Compose files needs the imports that the fast path avoids. An entry is valid as long as the
environment and the files that could change the name are unchanged.
"""

from __future__ import annotations

import os

from skep.cli.context import connection_cache
from skep.cli.options import ProjectOptions
from skep.cli.project_directory import is_in_project
from skep.domain.compose_files import NAMES, OVERRIDES

FILE = "projects.json"
# Shells change these from one command to the next.
_VOLATILE = ("_", "OLDPWD")


def find_name(options: ProjectOptions) -> str | None:
    """Return the project's name, "" outside a project, or None if the files must be read."""
    if not _is_cacheable(options):
        return None
    if options.name or not (os.path.exists(".env") or is_in_project()):
        return options.name
    name, stamps = connection_cache.read(FILE).get(_key(), (None, None))
    return name if stamps == read_stamps() else None


def read_stamps() -> dict[str, list[int] | None]:
    """Return the state of the files. Call this before reading them, and pass it to `remember`."""
    return connection_cache.stamps([".env", *NAMES, *OVERRIDES])


def remember(
    options: ProjectOptions, name: str, paths: list[str], stamps: dict[str, list[int] | None]
) -> None:
    """Store the name that was read from `paths`, if `stamps` covers them."""
    if _is_cacheable(options) and paths and stamps.keys() >= set(paths):
        connection_cache.write(FILE, _key(), (name, stamps))


def _is_cacheable(options: ProjectOptions) -> bool:
    if options.files or options.profiles or options.env_files or options.project_directory:
        return False
    return not any(name.startswith("COMPOSE_") for name in os.environ)


def _key() -> str:
    import hashlib

    # The name can be interpolated from any variable.
    variables = sorted(item for item in os.environ.items() if item[0] not in _VOLATILE)
    return hashlib.sha256(repr((os.getcwd(), variables)).encode()).hexdigest()
