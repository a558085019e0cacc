"""A process that kills dependents when their owner exits, even if the agent is down or suspended.

One process watches all network namespaces that are shared on a node, and uses no CPU time while it
waits. It is replaced whenever a dependent starts, and exits when it has nothing left to watch.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from skep.runtime.syscalls import PIDFD_SEND_SIGNAL
from skep.worker.engine.docker.adapters.processes import open_member

# A byte written to this pipe ends the current watchdog, whichever agent has started it.
PIPE_NAME = "group-watchdog"
START_DEADLINE_S = 10.0
# The arguments are pairs of pidfds, and stdin is the pipe. The script forks, so that the agent has
# no child to reap.
_SCRIPT = f"""
import _signal, ctypes, os, select, sys
syscall = ctypes.CDLL(None).syscall
if os.fork():
    os._exit(0)
for name in ("SIGHUP", "SIGINT", "SIGQUIT", "SIGTERM"):
    _signal.signal(getattr(_signal, name), _signal.SIG_IGN)
pairs = list(zip(map(int, sys.argv[2::2]), map(int, sys.argv[3::2])))
while pairs:
    poller = select.poll()
    for fd in (0, *sum(pairs, ())):
        poller.register(fd, select.POLLIN)
    ready = dict(poller.poll()).keys()
    for owner, dependent in pairs:
        if owner in ready:
            syscall({PIDFD_SEND_SIGNAL}, dependent, _signal.SIGKILL, None, 0)
    pairs = [] if 0 in ready else [pair for pair in pairs if ready.isdisjoint(pair)]
"""


class MainProcess(NamedTuple):
    """The first process of a container."""

    container_id: str
    pid: int


def replace_watchdog(directory: Path, pairs: Iterable[tuple[MainProcess, MainProcess]]) -> None:
    """Start a watchdog for (owner, dependent) pairs, and end the previous one. Blocks.

    Raises OSError or subprocess.SubprocessError if it cannot be started.
    """
    with contextlib.ExitStack() as opened:
        pidfds: list[int] = []
        for pair in pairs:
            alive = [fd for process in pair if (fd := open_member(*process)) is not None]
            for fd in alive:
                opened.callback(os.close, fd)
            pidfds += alive if len(alive) == len(pair) else ()
        path, new_path = directory / PIPE_NAME, directory / f"{PIPE_NAME}.new"
        directory.mkdir(parents=True, exist_ok=True)
        new_path.unlink(missing_ok=True)
        os.mkfifo(new_path, 0o600)
        subprocess.run(
            (sys.executable, "-I", "-S", "-c", _SCRIPT, f"skep-{PIPE_NAME}", *map(str, pidfds)),
            stdin=opened.enter_context(new_path.open("r+b", buffering=0)),
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            pass_fds=pidfds,
            cwd="/",
            start_new_session=True,
            timeout=START_DEADLINE_S,
            check=True,
        )
        with contextlib.suppress(OSError):  # There is no previous watchdog.
            previous = os.open(path, os.O_WRONLY | os.O_NONBLOCK | os.O_CLOEXEC)
            opened.callback(os.close, previous)
            os.write(previous, b".")
        new_path.rename(path)
