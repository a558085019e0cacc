"""How clusters were reached: the managers' addresses and the identity, as commands found them out.

It stands in a file, so that the next command needn't load what finds it out. It is good for as long
as the files that say so are as they were.
"""

from __future__ import annotations

import json
import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence
    from typing import Any

    from skep.cli.options import ClusterOptions

# Those of scripts that make clusters would pile up.
KEPT_LIMIT = 50
_VARIABLES = ("SKEP_ADDRESS", "SKEP_CONTEXT", "SKEP_CONFIG", "SKEP_HOME", "SKEP_IDENTITY", "HOME")


def folder() -> str:
    """The folder for what may be lost: $XDG_CACHE_HOME/skep, or ~/.cache/skep; "" if it belongs to
    another user, as with sudo."""
    base = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    try:
        is_own = os.path.isabs(base) and os.stat(os.path.dirname(base)).st_uid == os.geteuid()
    except OSError:
        is_own = False
    return os.path.join(base, "skep") if is_own else ""


def read(name: str) -> dict[str, Any]:
    """A file of that folder; empty if it can't be read."""
    try:
        with open(os.path.join(folder() or os.devnull, name), encoding="utf-8") as file:
            found = json.load(file)
    except (OSError, ValueError):
        return {}
    return found if isinstance(found, dict) else {}


def write(name: str, entry: str, value: object) -> None:
    """Set an entry of such a file, if that is possible."""
    kept = {key: old for key, old in read(name).items() if key != entry}
    kept = dict([*kept.items()][1 - KEPT_LIMIT :]) | {entry: value}
    path = os.path.join(folder(), name)
    temporary = f"{path}.{os.getpid()}"
    try:
        os.makedirs(folder() or os.devnull, mode=0o700, exist_ok=True)
        with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
            json.dump(kept, file)
        os.replace(temporary, path)
    except OSError:
        return


def which(options: ClusterOptions) -> str:
    """The options and variables that select a cluster, as an entry's name."""
    given = (options.managers_address, options.context, options.cluster)
    return json.dumps([*given, *map(os.environ.get, _VARIABLES), os.geteuid(), sys.prefix])


def stamps(paths: Sequence[str]) -> dict[str, list[int] | None]:
    """Files as they are, by their paths; None for one that isn't there."""
    found: dict[str, list[int] | None] = {}
    for path in paths:
        try:
            stat = os.stat(path)
            found[path] = [stat.st_mtime_ns, stat.st_ino, stat.st_size]
        except OSError:
            found[path] = None
    return found
