"""In-memory state of the process engine's tasks."""

from __future__ import annotations

import asyncio
import os
from dataclasses import dataclass, field
from pathlib import Path
from select import PIPE_BUF

from skep.domain.spec.service import PROCESS
from skep.worker.engine.adapters.stopping import TaskStop
from skep.worker.engine.process.adapters.log_rotator import LogDirectory
from skep.worker.engine.process.core.launch import Stdio
from skep.worker.engine.process.core.records import MainProcess, TaskRecord
from skep.worker.engine.protocol import ExistingTask, Exit, Started


@dataclass(eq=False, slots=True)
class TrackedTask:
    """In-memory state of a process task."""

    record: TaskRecord
    directory: Path
    main: MainProcess | None = None
    started: Started | None = None
    exit: Exit | None = None
    ended: asyncio.Event = field(default_factory=asyncio.Event)
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Held while the task is being started, stopped or removed."""
    shim_fd: int | None = None
    """A pidfd for the shim."""
    shim_output: int | None = None
    """The shim's pipe, if this process started the shim. See `shim.LaunchedShim`."""
    stop: TaskStop | None = None
    stopping: asyncio.Task[None] | None = None
    """The background task that runs `stop`, which all callers wait for."""
    problem: str = ""
    """The reason the task must be replaced, if its record is unreadable."""
    scanned_tests: set[tuple[str, ...]] = field(default_factory=set)
    """The checks after whose first success `openfiles.scan_once` has run."""
    known_listeners: set[int] = field(default_factory=set)
    """Inodes of the listening sockets that built-in probes have attributed to the task."""
    stdio: Stdio | None = None
    """The streams of an attached client, which replace the task's log files."""

    def unwatch(self) -> None:
        """Stop watching the shim."""
        if self.shim_fd is not None:
            asyncio.get_running_loop().remove_reader(self.shim_fd)
            os.close(self.shim_fd)
            self.shim_fd = None

    def close_output(self) -> int | None:
        """Close the shim's pipe and return the exit code that the shim sent, if any."""
        output, self.shim_output = self.shim_output, None
        if output is None:
            return None
        try:
            fields = os.read(output, PIPE_BUF).split()
        except BlockingIOError:
            # The shim was killed, and another process holds the write end.
            return None
        finally:
            os.close(output)
        return int(fields[-1]) if fields else None

    def describe(self) -> ExistingTask:
        """Return the task's state as reported to the agent."""
        return ExistingTask(
            task_id=self.record.task_id,
            engine=PROCESS,
            name=self.record.values.task_name.removesuffix(f".{self.record.task_id}"),
            started=self.started,
            exit=self.exit,
            problem=self.problem,
            log_origin=self.record.log_origin,
        )

    @property
    def log_directory(self) -> LogDirectory:
        """The location and retention policy of the task's logs."""
        return LogDirectory(self.directory, self.record.log)

    @property
    def is_running(self) -> bool:
        """Whether the task was started and is not known to have exited."""
        return self.started is not None and self.exit is None
