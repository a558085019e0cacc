"""The users of stacks, whose processes have a user id of their own on all nodes.

No machine knows these users. Each task sees them in its own /etc/passwd and /etc/group, by the name
of the user whose place they take: programs such as PostgreSQL look up who they are."""

from __future__ import annotations

import contextlib
import os
import pwd
from collections.abc import Callable
from pathlib import Path

from skep.domain.options.confinement import COMMON_USERS
from skep.runtime.beneath import walk_beneath
from skep.worker.engine.process.adapters import host
from skep.worker.engine.process.core.records import UserIds


def user_of(asked: str, default: str, uid: int) -> UserIds | None:
    """The user of a task whose service asks for this one, "" for the `default`, and whose stack has
    this user id, or 0. None if it is the agent's own. Raises Rejected.

    The stack's user takes the place of the default one and of uid 65534, which all stacks would
    have in common."""
    found = host.resolve_user(asked or default)
    if found is None or not uid or (asked and asked not in COMMON_USERS) or not is_mapped(uid):
        return found
    return UserIds(uid=uid, gid=uid, name=pwd.getpwuid(found.uid).pw_name)


def is_mapped(uid: int, uid_map: Path = Path("/proc/self/uid_map")) -> bool:
    """Whether processes can have this user id: in some containers there are few."""
    ranges = [tuple(map(int, line.split())) for line in uid_map.read_text().splitlines()]
    return any(first <= uid < first + count for first, _, count in ranges)


def names_of(user: UserIds, etc: Path = Path("/etc")) -> tuple[str, str]:
    """The node's passwd and group, in which the stack's user has the place of that name."""
    entry = pwd.getpwnam(user.name)
    own = f"{user.name}:x:{user.uid}:{user.gid}:{entry.pw_gecos}:{entry.pw_dir}:{entry.pw_shell}"
    group = f"{user.name}:x:{user.gid}:"
    return _with_line(etc / "passwd", own), _with_line(etc / "group", group)


def _with_line(path: Path, line: str) -> str:
    """A file's text with this line instead of the one that begins with the same name."""
    name = line.partition(":")[0]
    lines = path.read_text(errors="surrogateescape").splitlines()
    kept = [each for each in lines if each.partition(":")[0] != name]
    return "\n".join([*kept, line, ""])


def hand_over(folder: str, user: UserIds, is_former: Callable[[int], bool]) -> None:
    """Give a volume's files to a stack's user, if the folder belongs to a former one. Other
    users' files stay theirs. Raises OSError.

    The folder itself comes last, so that an interrupted change is repeated. Tasks may put links in
    place of files meanwhile, so each file is opened first, by no link, and then examined."""
    if not is_former(os.stat(folder).st_uid):
        return
    for entry in walk_beneath(folder):
        # It may be gone by now.
        with contextlib.suppress(FileNotFoundError):
            _give(entry.name, user, is_former, entry.parent_fd)
    _give(folder, user, is_former, None)


def _give(name: str, user: UserIds, is_former: Callable[[int], bool], place: int | None) -> None:
    fd = os.open(name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=place)
    try:
        if is_former(os.fstat(fd).st_uid):
            os.chown(f"/proc/self/fd/{fd}", user.uid, user.gid)
    finally:
        os.close(fd)
