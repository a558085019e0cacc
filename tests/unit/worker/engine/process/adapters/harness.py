"""A test harness that runs a process engine in a dedicated directory."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NoReturn

from skep.domain.base import SECOND_NS, Pairs, ServiceId, TaskId, replace
from skep.domain.messages.session import Assignment
from skep.domain.principal import CLUSTER_PRINCIPAL
from skep.domain.rows.objects import Task
from skep.domain.spec.service import LogPolicy, Resources, RunSpec, ServiceSpec, TaskSpec
from skep.domain.spec.storage import Mount, MountKind
from skep.runtime.env import Env, LoopClock, LoopSpawn, Random, RandomIds
from skep.worker.engine.adapters import procfs
from skep.worker.engine.process.adapters import files, proc
from skep.worker.engine.process.adapters.engine import NO_DEFAULTS, ProcessEngine
from skep.worker.engine.process.adapters.prepare import TaskDefaults
from skep.worker.engine.process.core.environment import SOURCE
from skep.worker.engine.process.core.records import ENVIRONMENT_FILE, SCRIPT_FILE, MainProcess
from skep.worker.engine.protocol import NodeFacts

NODE = NodeFacts(node_id="n1", hostname="host-1", address="127.9.0.1")
DEADLINE_S = 20.0
# Unique to this process, so that tests can run concurrently.
GROUP = f"test-{os.getpid()}"


class Unused:
    """A stand-in for a part of the runtime that the engine must not use."""

    def __getattr__(self, name: str) -> NoReturn:
        raise AssertionError(f"the engine used {name}")


def new_env() -> Env:
    unused: Any = Unused()
    rng = Random(1)
    return Env("n1", LoopClock(), rng, RandomIds(rng), LoopSpawn(), unused, unused)


def assignment(
    task_id: str,
    *command: str,
    env: Pairs = (),
    user: str = "",
    working_dir: str = "",
    stop_signal: str = "SIGTERM",
    grace_s: float = 10.0,
    limits: Resources | None = None,
    log: LogPolicy | None = None,
    uid: int = 0,
) -> Assignment:
    run = RunSpec(
        command=command,
        env=env,
        user=user,
        working_dir=working_dir,
        stop_signal=stop_signal,
        stop_grace_ns=int(grace_s * SECOND_NS),
        log=log or LogPolicy(),
    )
    return Assignment(
        task=Task(
            id=TaskId(task_id),
            service_id=ServiceId("s1"),
            service_name="web",
            revision=1,
            slot=3,
            address="127.9.16.1",
            uid=uid,
        ),
        spec=ServiceSpec(name="web", task=TaskSpec(run=run, limits=limits or Resources())),
        principal=CLUSTER_PRINCIPAL,
    )


@dataclass
class Harness:
    root: Path
    engine: ProcessEngine
    defaults: TaskDefaults = NO_DEFAULTS

    async def run(self, task_id: str, *command: str, **kwargs: Any) -> TaskId:
        """Prepare and start a task, and wait until its shell has executed the command."""
        await self.engine.prepare(assignment(task_id, *command, **kwargs), NODE)
        await self.engine.start(TaskId(task_id))
        if (main := files.read_main(self.root / task_id)) is not None:
            await eventually(lambda: _has_finished_setup(main[0]))
        return TaskId(task_id)

    async def restart(self) -> None:
        """Replace the engine with a new one on the same directory, as after an agent crash."""
        await self.engine.close()
        self.engine = ProcessEngine(self.root, new_env(), GROUP, None, self.defaults)

    def main(self, task_id: str) -> MainProcess:
        main = files.read_main(self.root / task_id)
        assert main is not None
        return main[0]

    def output(self, task_id: str, stream: str = "stdout") -> str:
        return (self.root / task_id / stream).read_text()

    def alive(self) -> list[str]:
        """Return the command lines of all live processes of tasks that set BENCH."""
        command_lines = []
        marked = [
            str(path.with_name(SCRIPT_FILE))
            for path in self.root.glob(f"*/{ENVIRONMENT_FILE}")
            if "export BENCH=" in path.read_text()
        ]
        for stat in procfs.all_stats():
            with contextlib.suppress(OSError):
                environ = Path(f"/proc/{stat.pid}/environ").read_bytes()
                command_line = Path(f"/proc/{stat.pid}/cmdline").read_text()
                is_shim = any(script in command_line for script in marked)
                if stat.is_alive and (is_shim or f"BENCH={self.root}".encode() in environ):
                    command_lines.append(command_line)
        return command_lines


def _has_finished_setup(main: MainProcess) -> bool:
    """Return whether the task's process has executed its command or exited.

    The start is reported earlier, while the setup script still needs the task's files.
    """
    arguments = proc.arguments(main.pid)
    is_shell = any(argument.endswith((SCRIPT_FILE, SOURCE)) for argument in arguments)
    return proc.has_exited(main) or (bool(arguments) and not is_shell)


@contextlib.asynccontextmanager
async def open_harness(root: Path, defaults: TaskDefaults = NO_DEFAULTS) -> AsyncIterator[Harness]:
    harness = Harness(root, ProcessEngine(root, new_env(), GROUP, None, defaults), defaults)
    try:
        yield harness
    finally:
        for existing in await harness.engine.existing():
            if existing.started is not None and existing.exit is None:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(existing.started.pid, signal.SIGKILL)
                await harness.engine.wait(existing.task_id)
        existing_now = await harness.engine.existing()
        for existing in existing_now:
            await harness.engine.remove(existing.task_id)
        await harness.engine.close()


def run_with_harness(
    root: Path,
    body: Callable[[Harness], Coroutine[Any, Any, None]],
    defaults: TaskDefaults = NO_DEFAULTS,
) -> None:
    """Run `body` with an engine on a new event loop, then kill the tasks that it started."""

    async def run() -> None:
        async with asyncio.timeout(DEADLINE_S * 3):
            async with open_harness(root, defaults) as harness:
                await body(harness)

    asyncio.run(run())


async def eventually(condition: Callable[[], bool], within_s: float = DEADLINE_S) -> None:
    """Wait until a condition holds."""
    deadline = time.monotonic() + within_s
    while not condition():
        assert time.monotonic() < deadline, "timed out waiting for the condition"
        await asyncio.sleep(0.005)


def with_volume(task: Assignment, target: Path, **changes: object) -> Assignment:
    mount = Mount(kind=MountKind.VOLUME, source="data", target=str(target), driver="shared")
    run = replace(task.spec.task.run, mounts=(replace(mount, **changes),))
    return replace(task, spec=replace(task.spec, task=replace(task.spec.task, run=run)))
