"""Runs `skep.worker.launcher` as systemd does, and starts a task through it."""

from __future__ import annotations

import select
import socket
import subprocess
import sys
from pathlib import Path

from skep.domain.base import TaskId
from skep.domain.messages.execution import ExecSpec
from skep.domain.rows.objects import TASK_UIDS
from skep.domain.spec.service import HealthCheck, Resources
from skep.worker.engine.process.adapters.prepare import TaskDefaults
from skep.worker.engine.protocol import Execution
from skep.worker.storage.adapters.storage import Storage
from skep.worker.storage.core.driver import DriverPlaces
from tests.unit.worker.engine.process.adapters.harness import (
    NODE,
    Harness,
    assignment,
    run_with_harness,
    with_volume,
)

T1 = TaskId("t1")
SLEEP = ("sleep", "1000")


class Launcher:
    """A launcher process and its socket, which outlives it as with systemd socket activation."""

    def __init__(self, directory: Path, prefix: tuple[str, ...] = ()) -> None:
        self._prefix = prefix
        self.path = str(directory / "launcher.sock")
        self._listening = socket.socket(socket.AF_UNIX)
        self._listening.bind(self.path)
        self._listening.listen()
        self.start()

    def start(self, *flags: str) -> None:
        command = (*self._prefix, sys.executable, "-P", "-m", "skep.worker.launcher", *flags)
        self._running = subprocess.Popen(command, stdin=self._listening.fileno())

    def stop(self) -> None:
        self._running.terminate()
        self._running.wait()

    def await_request(self) -> None:
        assert select.select([self._listening], [], [], 60)[0]

    def wait(self) -> int:
        return self._running.wait(60)

    def close(self) -> None:
        self.stop()
        self._listening.close()


async def ended(execution: Execution) -> tuple[bytes, int | None]:
    """Return the command's output and exit code."""
    output = b""
    while (part := await execution.receive()).exit_code is None:
        output += part.data
    await execution.close()
    return output, part.exit_code


def life_of_a_task(directory: Path, volume: Path, launcher: str) -> None:
    """Run a stack's task through every operation that an agent performs."""

    async def body(harness: Harness) -> None:
        limits = Resources(memory_bytes=1 << 26)
        task = assignment("t1", *SLEEP, uid=TASK_UIDS[5], working_dir=str(volume), limits=limits)
        await harness.engine.prepare(with_volume(task, volume), NODE)
        started = await harness.engine.start(T1)
        test = HealthCheck(test=("CMD-SHELL", "id -u >file"))
        assert await harness.engine.probe(T1, test) is None
        spec = ExecSpec(argv=("cat", "file"))
        assert await ended(await harness.engine.exec(T1, spec)) == (f"{TASK_UIDS[5]}\n".encode(), 0)
        await harness.restart()
        assert await harness.engine.start(T1) == started
        await harness.engine.stop(T1)
        assert (await harness.engine.wait(T1)).exit_code == 143
        await harness.engine.remove(T1)

    (directory / "volumes").mkdir()
    storage = Storage(DriverPlaces(str(directory), str(directory)))
    run_with_harness(directory / "tasks", body, TaskDefaults("nobody", storage, launcher))
