"""Shares a node's memory for configs, secrets and project files between accounts.

The agent writes these files, so they count toward no task's cgroup. Each charge is also recorded in
its task's directory, because tasks outlive the agent.
"""

from __future__ import annotations

import contextlib
import functools
import os
import threading
from pathlib import Path

from skep.domain import node_limits
from skep.domain.fairness import ConcurrencyLimiter
from skep.errors import Rejected
from skep.explain.text import data_size
from skep.worker.engine.docker.core.records import RECORD_FILE

_CHARGE_FILE = "charge"


class FileLedger:
    """The charges of the tasks in `directory`. All methods block, and are thread-safe."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._lock = threading.Lock()
        memory_bytes = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
        self._pool = ConcurrencyLimiter("bytes", node_limits.file_pool_bytes(memory_bytes))

    def charge(self, task_id: str, account: str, size_bytes: int) -> None:
        """Charge an account for a task's files, replacing any earlier charge of the task.

        Raises:
            Rejected: The files exceed the account's share.
            OSError: The charge cannot be recorded.
        """
        with self._lock:
            self._release(task_id)
            if not (account and size_bytes):
                return
            if size_bytes > (available := self._pool.count_available(account)):
                raise Rejected(
                    f"the task's configs, secrets and project files need {data_size(size_bytes)} "
                    f"of memory, but {account} has {data_size(available)} left on this node; mount "
                    "fewer or smaller files, or run fewer tasks per node"
                )
            (self._directory / task_id).mkdir(parents=True, exist_ok=True, mode=0o700)
            (self._directory / task_id / _CHARGE_FILE).write_text(f"{size_bytes} {account}")
            self._charges[task_id] = account, size_bytes
            self._pool.charge(account, size_bytes)

    def release(self, task_id: str) -> None:
        """Cancel a task's charge, if it has one."""
        with self._lock:
            self._release(task_id)

    def _release(self, task_id: str) -> None:
        if (charge := self._charges.pop(task_id, None)) is not None:
            self._pool.charge(charge[0], -charge[1])
            with contextlib.suppress(OSError):
                (self._directory / task_id / _CHARGE_FILE).unlink()

    @functools.cached_property
    def _charges(self) -> dict[str, tuple[str, int]]:
        """The account and size by task ID, starting with the charges of the previous agent."""
        charges = {}
        for path in self._directory.glob(f"*/{_CHARGE_FILE}"):
            with contextlib.suppress(OSError, ValueError):
                size, account = path.read_text().split(" ", 1)
                # Nothing would release a task that never got a container.
                if path.with_name(RECORD_FILE).exists():
                    charges[path.parent.name] = account, int(size)
                    self._pool.charge(account, int(size))
        return charges
