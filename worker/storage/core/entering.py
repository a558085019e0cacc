"""Shell commands that enter a shared volume without following a link.

Any node can replace `volumes` or `volumes/NAME` in the shared directory with a symbolic link, at
any moment. So a script enters the directory first, asks the kernel where it is, and from then on
names it only as `.`."""

from __future__ import annotations

from pathlib import PurePosixPath
from shlex import quote


def path_below(shared: str, device: str) -> str:
    """Return the path of `device` relative to the shared directory; "" if it is not below it, or if
    `shared` is ""."""
    path = PurePosixPath(device)
    is_below = shared != "" and PurePosixPath(shared) in path.parents
    return str(path.relative_to(shared)) if is_below else ""


def enter_command(shared: str, below: str) -> str:
    """Return a command that changes to the directory `below` in `shared`, and fails with a message
    if a link led there. `shared` itself is the admin's choice, and may contain links."""
    message = quote(f"{shared}/{below} is reached through a symbolic link")
    return (
        f'{{ cd -P -- {quote(shared)} && _skep_path="$(pwd -P)"/{quote(below)} && '
        f'cd -P -- "$_skep_path" && '
        f'{{ [ "$(pwd -P)" = "$_skep_path" ] || ! echo {message} >&2; }}; }}'
    )
