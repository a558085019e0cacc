"""Parses process metadata from /proc, and finds the processes that a command started."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection

from skep.domain.base import Struct


class Stat(Struct, frozen=True, kw_only=True):
    """The fields of /proc/PID/stat that identify a process. `start_ticks` counts from boot."""

    pid: int
    state: str
    parent: int
    session: int
    start_ticks: int

    @property
    def is_alive(self) -> bool:
        """Whether the process is neither a zombie nor dead."""
        return self.state not in "ZXx"


def parse_stat(line: str) -> Stat | None:
    """Parse /proc/PID/stat (see proc(5)). Return None if the line is invalid."""
    # The command name is in parentheses and may itself contain spaces and parentheses.
    head, _, tail = line.rpartition(")")
    fields = tail.split()
    pid = head.partition(" ")[0]
    try:
        return Stat(
            pid=int(pid),
            state=fields[0],
            parent=int(fields[1]),
            session=int(fields[3]),
            start_ticks=int(fields[19]),
        )
    except (ValueError, IndexError):
        return None


def find_process_tree(stats: Collection[Stat], leader_pid: int) -> list[Stat]:
    """Return the live members of a session and all of their descendants.

    The session includes processes that were orphaned, and the descendants include processes that
    started a new session. A daemon that did both is not found.
    """
    children = defaultdict(list)
    for stat in stats:
        children[stat.parent].append(stat)
    tree = {stat.pid: stat for stat in stats if leader_pid in (stat.session, stat.pid)}
    pending = list(tree)
    while pending:
        for child in children[pending.pop()]:
            if child.pid not in tree:
                tree[child.pid] = child
                pending.append(child.pid)
    return [stat for stat in tree.values() if stat.is_alive]


def find_leaves(tree: Collection[Stat]) -> list[Stat]:
    """Return the processes that have no children in `tree`."""
    parents = {stat.parent for stat in tree}
    return [stat for stat in tree if stat.pid not in parents]
