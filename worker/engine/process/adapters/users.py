"""Per-stack users: each stack's processes have a dedicated UID that is the same on all nodes.

These users do not exist on any host. Each task sees its user in a private /etc/passwd and
/etc/group, under the name of the user that it replaces, because applications such as PostgreSQL
look up their own user.
"""

from __future__ import annotations

import contextlib
import os
import pwd
from collections.abc import Callable
from pathlib import Path

from skep.domain.options.confinement import COMMON_USERS
from skep.domain.system_users import SYSTEM_UIDS
from skep.errors import Rejected
from skep.runtime.beneath import walk_beneath
from skep.runtime.diskwork import open_fd
from skep.worker.engine.process.adapters import host
from skep.worker.engine.process.core.records import UserIds


def resolve_task_user(requested: str, default: str, uid: int) -> UserIds | None:
    """Return the user for a task, or None to run as the agent's user.

    The stack's user replaces the default user and UID 65534, which all stacks would otherwise
    share.

    Args:
        requested: The user specified by the service, or "" for the default.
        default: The node's default user.
        uid: The stack's UID, or 0 if it has none.

    Raises:
        Rejected: The user does not exist or cannot be used on this node.
    """
    user = host.resolve_user(requested or default)
    if user is not None and not SYSTEM_UIDS.isdisjoint((user.uid, user.gid, *user.groups)):
        raise Rejected(
            f'cannot run as user "{requested or default}": its user or group ID is reserved for '
            "Skep's processes; choose another user",
            field=host.USER_FIELD,
        )
    if (
        user is None
        or not uid
        or (requested and requested not in COMMON_USERS)
        or not is_mapped(uid)
    ):
        return user
    return UserIds(uid=uid, gid=uid, name=pwd.getpwuid(user.uid).pw_name)


def is_mapped(uid: int, uid_map: Path = Path("/proc/self/uid_map")) -> bool:
    """Return whether a UID is mapped in this user namespace. Some containers map only a few."""
    ranges = [tuple(map(int, line.split())) for line in uid_map.read_text().splitlines()]
    return any(first <= uid < first + count for first, _, count in ranges)


def render_user_files(user: UserIds, etc: Path = Path("/etc")) -> tuple[str, str]:
    """Return the node's passwd and group files, with an entry for the stack's user.

    The entry replaces any existing entry with the same name.
    """
    entry = pwd.getpwnam(user.name)
    passwd_line = (
        f"{user.name}:x:{user.uid}:{user.gid}:{entry.pw_gecos}:{entry.pw_dir}:{entry.pw_shell}"
    )
    group = f"{user.name}:x:{user.gid}:"
    return _with_line(etc / "passwd", passwd_line), _with_line(etc / "group", group)


def _with_line(path: Path, line: str) -> str:
    """Return a file's text with `line` replacing the entry that has the same name."""
    name = line.partition(":")[0]
    lines = path.read_text(errors="surrogateescape").splitlines()
    other_lines = [entry for entry in lines if entry.partition(":")[0] != name]
    return "\n".join([*other_lines, line, ""])


def chown_volume(directory: str, user: UserIds, is_former: Callable[[int], bool]) -> None:
    """Transfer ownership of a volume's files from a previous owner to the stack's user.

    Files owned by other users are not changed. The directory itself is changed last, so that an
    interrupted run is retried. Tasks may concurrently replace files with symbolic links, so each
    file is opened without following links before it is examined. Raises OSError on failure.
    """
    if not is_former(os.stat(directory).st_uid):
        return
    for entry in walk_beneath(directory):
        # The file may have been deleted since it was listed.
        with contextlib.suppress(FileNotFoundError):
            _chown(entry.name, user, is_former, entry.parent_fd)
    _chown(directory, user, is_former, None)


def _chown(name: str, user: UserIds, is_former: Callable[[int], bool], dir_fd: int | None) -> None:
    with open_fd(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=dir_fd) as fd:
        if is_former(os.fstat(fd).st_uid):
            os.chown(f"/proc/self/fd/{fd}", user.uid, user.gid)
