"""Reads a service's queue length with the permissions and networks of one of its tasks.

A command runs in the task, as with `skep exec`. So does the script that fetches a URL for a process
task. An image may have no HTTP client, so for a container the script runs next to it instead: as an
unprivileged user, with the container's network and resolver files.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import shlex
from pathlib import Path
from typing import TYPE_CHECKING

from skep.domain.base import SECOND_NS
from skep.domain.messages.execution import ExecSpec, QueueJob
from skep.domain.messages.logs import LogStream
from skep.domain.system_users import FETCH_UID
from skep.domain.tasktext import quote
from skep.errors import Rejected
from skep.runtime import syscalls
from skep.runtime.env import Env
from skep.runtime.privileges import limit_capabilities
from skep.worker.core.queues import parse_length
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.engine.process.adapters import programs
from skep.worker.engine.process.adapters.engine import ProcessEngine
from skep.worker.engine.process.adapters.execution import ProcessExecution
from skep.worker.engine.process.adapters.streams import Streams
from skep.worker.engine.protocol import Execution

if TYPE_CHECKING:
    from skep.worker.engine.docker.adapters.engine import DockerEngine
    from skep.worker.engine.docker.adapters.probe import ContainerNetwork

# Enough for RabbitMQ's description of a queue with hundreds of consumers.
OUTPUT_LIMIT_BYTES = 256 * 1024
ERROR_LIMIT_BYTES = 200


class QueueReader:
    """Reads queue lengths in this node's tasks."""

    def __init__(self, env: Env, work: BackgroundWork, processes: ProcessEngine) -> None:
        self._env = env
        self._work = work
        self._processes = processes
        self._fetch = (processes.tools.python, "-I", "-S", "-c", _read_script(), str(FETCH_UID))

    async def read(self, job: QueueJob, docker: DockerEngine | None) -> int:
        """Return the queue length. `docker` is the task's engine if the task is a container.

        Raises:
            Rejected: The command or request failed, timed out, or returned no valid length.
            Retryable, OSError: It could not be started.
        """
        queue, timeout_s = job.spec, job.spec.timeout_ns / SECOND_NS
        spec = ExecSpec(argv=queue.command or self._fetch, has_input=not queue.command)
        async with contextlib.AsyncExitStack() as cleanup:
            execution: Execution
            if docker is not None and queue.command:
                execution = in_container = await docker.exec(job.task_id, spec)
                cleanup.push_async_callback(execution.close)
                cleanup.push_async_callback(in_container.kill_with_children, self._work)
            else:
                if docker is None:
                    execution = await self._processes.exec(job.task_id, spec)
                else:
                    starting = self._start_in(await docker.find_network(job.task_id), spec)
                    execution = await self._work.start_execution("queue-fetch", starting)
                cleanup.push_async_callback(execution.close)
            try:
                async with asyncio.timeout(timeout_s):
                    if spec.has_input:
                        # A URL can contain a password, and command lines are world-readable.
                        await execution.send(f"{queue.url}\n".encode())
                    return parse_length(await _collect(execution), queue.field)
            except TimeoutError:
                raise Rejected(f"timed out after {timeout_s:g} s") from None

    async def _start_in(self, network: ContainerNetwork, spec: ExecSpec) -> ProcessExecution:
        tools = self._processes.tools
        steps = [f"echo 0 >{shlex.quote(network.cgroup)}/cgroup.procs"] if network.cgroup else []
        steps += [shlex.join((tools.mount, "--bind", "--", *paths)) for paths in network.files]
        argv = (
            *(tools.nsenter, f"--net={network.namespace}", "--"),
            *(tools.unshare, "--mount", "--propagation", "private", "--"),
            *("/bin/sh", "-c", " && ".join((*steps, 'exec "$@"')), "sh"),
            *(tools.setpriv, f"--reuid={FETCH_UID}", f"--regid={FETCH_UID}", "--clear-groups"),
            *(*limit_capabilities(), "--", *spec.argv),
        )
        streams = Streams()
        try:
            await streams.open(spec)
            running = await self._work.in_thread(
                programs.start, tools.launcher, programs.Program(argv=argv), streams.child_fds
            )
        except BaseException:
            streams.close()
            raise
        finally:
            streams.close_child_fds()
        return ProcessExecution(self._env, running, streams, syscalls.memfd_create("environment"))


@functools.cache
def _read_script() -> str:
    return Path(__file__).with_name("fetch.py").read_text()


async def _collect(execution: Execution) -> bytes:
    """Return a command's stdout. Raises Rejected if it fails or writes too much."""
    stdout, stderr = bytearray(), bytearray()
    while True:
        output = await execution.receive()
        (stderr if output.stream is LogStream.STDERR else stdout).extend(output.data)
        if len(stdout) + len(stderr) > OUTPUT_LIMIT_BYTES:
            raise Rejected(f"the output is longer than {OUTPUT_LIMIT_BYTES >> 10} KiB")
        if output.problem:
            raise Rejected(output.problem)
        if output.exit_code == 0:
            return bytes(stdout)
        if output.exit_code is not None:
            text = (stderr or stdout)[-ERROR_LIMIT_BYTES:].decode(errors="replace").strip()
            raise Rejected((quote(text) or "failed") + f" (exit code {output.exit_code})")
