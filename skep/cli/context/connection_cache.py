"""Cache of cluster connection details: manager addresses and the identity directory.

The cache is stored in a file, so that later commands can skip importing the discovery code. An
entry is valid as long as the files that it was derived from are unchanged.
"""

from __future__ import annotations

import json
import os
import sys

from skep import portability

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence
    from typing import Any

    from skep.cli.options import ClusterOptions

# Without a limit, entries would accumulate when scripts create clusters.
MAX_ENTRIES = 50
_VARIABLES = ("SKEP_ADDRESS", "SKEP_CONTEXT", "SKEP_CONFIG", "SKEP_HOME", "SKEP_IDENTITY")


def cache_directory() -> str:
    """Return the cache directory: $XDG_CACHE_HOME/skep or ~/.cache/skep.

    The result is "" if the directory belongs to another user, as it does under sudo.
    """
    base = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    try:
        is_owned = os.path.isabs(base) and portability.is_owned(os.path.dirname(base))
    except OSError:
        is_owned = False
    return os.path.join(base, "skep") if is_owned else ""


def read(name: str) -> dict[str, Any]:
    """Return the entries of a cache file, or an empty dict if it is unreadable."""
    try:
        with open(os.path.join(cache_directory() or os.devnull, name), encoding="utf-8") as file:
            entries = json.load(file)
    except (OSError, ValueError):
        return {}
    return entries if isinstance(entries, dict) else {}


def write(name: str, entry: str, value: object) -> None:
    """Store an entry in a cache file, ignoring I/O errors."""
    entries = {key: old for key, old in read(name).items() if key != entry}
    entries = dict([*entries.items()][1 - MAX_ENTRIES :]) | {entry: value}
    path = os.path.join(cache_directory(), name)
    temporary = f"{path}.{os.getpid()}"
    try:
        os.makedirs(cache_directory() or os.devnull, mode=0o700, exist_ok=True)
        with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
            json.dump(entries, file)
        portability.replace(temporary, path)
    except OSError:
        return


def cache_key(options: ClusterOptions) -> str:
    """Return a cache key built from the options and variables that select a cluster."""
    flags = (options.managers_address, options.context, options.cluster)
    variables = map(os.environ.get, (*_VARIABLES, portability.HOME_VARIABLE))
    return json.dumps([*flags, *variables, portability.get_user_id(), sys.prefix])


def stamps(paths: Sequence[str]) -> dict[str, list[int] | None]:
    """Return the modification time, inode and size of each file, or None if it is missing."""
    result: dict[str, list[int] | None] = {}
    for path in paths:
        try:
            stat = os.stat(path)
            result[path] = [stat.st_mtime_ns, stat.st_ino, stat.st_size]
        except OSError:
            result[path] = None
    return result
