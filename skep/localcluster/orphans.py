"""Clean up the processes of a local cluster that was deleted while it was running."""

from __future__ import annotations

import os
from pathlib import Path

from skep.discovery.local import procs
from skep.localcluster import namespaces

# If an agent starts a process just before exiting, the next pass finds it.
ROUNDS = 3


def terminate(directory: Path, grace_s: float) -> int:
    """Stop a deleted cluster's processes and tasks, and remove its namespaces.

    Processes are killed if they are still running after `grace_s`. Returns the number of processes
    that were stopped.
    """
    count, blocks = 0, set[int]()
    for _ in range(ROUNDS):
        running = _find_processes(directory)
        count += len(running)
        blocks |= namespaces.blocks_of(process.pid for process in running)
        procs.terminate(running, grace_s)
    for block in blocks:
        namespaces.remove_block(block)
    return count


def _find_processes(directory: Path) -> list[procs.ProcessInfo]:
    """Return the processes that reference a node's file on their command line, and their
    descendants.

    Only session leaders match, which excludes an editor that has such a file open.
    """
    prefix = f"{directory}/nodes/"
    pids = [
        pid
        for pid, arguments in procs.command_lines()
        if any(argument.startswith(prefix) for argument in arguments) and _leads_session(pid)
    ]
    for pid in pids:
        pids += (child for child in _children(pid) if child not in pids)
    return [process for pid in pids if (process := procs.look_up(pid)) is not None]


def _leads_session(pid: int) -> bool:
    try:
        return os.getsid(pid) == pid
    except ProcessLookupError:
        return False


def _children(pid: int) -> list[int]:
    children: list[int] = []
    for path in (procs.PROC / str(pid) / "task").glob("*/children"):
        try:
            children += map(int, path.read_text().split())
        except OSError:
            continue
    return children
