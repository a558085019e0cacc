"""Builds shell commands that enter a volume without following symlinks.

Any node can replace `volumes` or `volumes/NAME` in the shared directory with a symlink at any time.
A script therefore changes into the directory first, verifies its physical path, and from then on
refers to it only as `.`.
"""

from __future__ import annotations

from pathlib import PurePosixPath
from shlex import quote


def path_below(shared: str, device: str) -> str:
    """Return the path of `device` relative to `shared`.

    Returns "" if `device` is outside `shared` or `shared` is empty.
    """
    path = PurePosixPath(device)
    is_below = shared != "" and PurePosixPath(shared) in path.parents
    return str(path.relative_to(shared)) if is_below else ""


def enter_command(shared: str, relative: str) -> str:
    """Return a command that changes to the directory `relative` in `shared`.

    The command fails with a message if the path goes through a symlink. `shared` itself is chosen
    by the admin and may contain symlinks.
    """
    message = quote(f"{shared}/{relative} is reached through a symbolic link")
    return (
        f'{{ cd -P -- {quote(shared)} && _skep_path="$(pwd -P)"/{quote(relative)} && '
        f'cd -P -- "$_skep_path" && '
        f'{{ [ "$(pwd -P)" = "$_skep_path" ] || ! echo {message} >&2; }}; }}'
    )
