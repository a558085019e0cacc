"""The processes of a local cluster whose folder was deleted while they ran."""

from __future__ import annotations

import os
from pathlib import Path

from skep.discovery.local import procs
from skep.localcluster import namespaces

# What an agent has started just before its end is found by the next round.
ROUNDS = 3


def end(folder: Path, grace_s: float) -> int:
    """End them and their tasks, which SIGKILL ends after `grace_s`, and remove their namespaces.
    Returns how many there were. Raises OperationError."""
    count, blocks = 0, set[int]()
    for _ in range(ROUNDS):
        found = _running(folder)
        count += len(found)
        blocks |= namespaces.blocks_of(each.pid for each in found)
        procs.end(found, grace_s)
    for block in blocks:
        namespaces.remove_block(block)
    return count


def _running(folder: Path) -> list[procs.Found]:
    """Those whose command line names a file of a node, and what these have started. Someone's
    editor may name such a file as well, but doesn't lead a session."""
    begin = f"{folder}/nodes/"
    pids = [
        pid
        for pid, arguments in procs.command_lines()
        if any(each.startswith(begin) for each in arguments) and _leads_session(pid)
    ]
    for pid in pids:
        pids += (child for child in _children(pid) if child not in pids)
    return [found for pid in pids if (found := procs.look_up(pid)) is not None]


def _leads_session(pid: int) -> bool:
    try:
        return os.getsid(pid) == pid
    except ProcessLookupError:
        return False


def _children(pid: int) -> list[int]:
    found: list[int] = []
    for path in (procs.PROC / str(pid) / "task").glob("*/children"):
        try:
            found += map(int, path.read_text().split())
        except OSError:
            continue
    return found
