"""PID namespaces, which isolate a task's processes from all other processes.

The task's shim is PID 1 of the namespace, so all of the task's processes are killed when it exits.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator

from skep.runtime.diskwork import open_fd
from skep.worker.engine.process.adapters import proc
from skep.worker.engine.process.adapters.task import TrackedTask
from skep.worker.engine.process.core.launch import Tools, has_pid_namespace


@contextlib.contextmanager
def open_namespace(task: TrackedTask, tools: Tools) -> Iterator[tuple[int, ...]]:
    """Yield a tuple with the descriptor of a task's PID namespace, or () if it has none.

    Raises OSError if the namespace cannot be opened.
    """
    main = task.main
    if main is None or not has_pid_namespace(task.record, tools):
        yield ()
        return
    with open_fd(f"/proc/{main.shim_pid}/ns/pid", os.O_RDONLY) as fd:
        # If the shim is still alive, its PID had not been reused when the namespace was opened.
        shim = proc.open_shim(main)
        if shim is None:
            raise ProcessLookupError("the task has already exited")
        os.close(shim)
        yield (fd,)
