"""Runs a container's health check once, with the container's user and environment."""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import re
import signal
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import aiohttp

from skep.domain.base import SECOND_NS
from skep.domain.spec.service import HealthCheck
from skep.errors import Retryable
from skep.runtime.env import Env
from skep.worker.engine.adapters import procfs
from skep.worker.engine.adapters.pacing import charge_output
from skep.worker.engine.adapters.probe_sockets import ProbedTask
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.engine.core.causes import describe_timeout
from skep.worker.engine.core.check_output import classify_failure
from skep.worker.engine.core.procstat import Stat, find_leaves, find_process_tree
from skep.worker.engine.docker.adapters.api import DockerApi
from skep.worker.engine.docker.core.create import CGROUP_ROOTS
from skep.worker.engine.docker.core.errors import CONFLICT, NOT_FOUND, ApiError, translate_error
from skep.worker.engine.docker.core.paths import ApiPath
from skep.worker.engine.docker.core.records import ContainerRecord
from skep.worker.engine.docker.core.state import UNLISTED

# The tail of the output usually contains the error and is shown to users.
OUTPUT_LIMIT_BYTES = 400
SHELL = ("/bin/sh", "-c")
# The exit code becomes available shortly after the output closes.
POLL_INTERVAL_S = 0.01
# If the engine has not started the process by then, assume that it never will.
START_LIMIT_S = 10.0
# Effectively infinite, so that only the health check's own timeout applies.
NO_DEADLINE_S = 10 * 365 * 86400.0
# Rounds of killing only childless processes. Deeper trees and retry loops are then killed at once.
LEAF_ROUNDS = 5
# Further rounds catch processes that were forked during the previous round.
KILL_ROUNDS = 10
# Time for a parent to reap a killed child.
REAP_DELAY_S = 0.05
# The name is defined in netproxy/kernel/vips/adapters/bpf_vips.py.
TASKS_CGROUP = "net.tasks"
NOT_RUNNING = "the task is not running"
_RUNTIME_ERROR = re.compile(r"OCI runtime|starting container process|start container process")


async def run(
    api: DockerApi, env: Env, work: BackgroundWork, container_id: str, check: HealthCheck
) -> str | None:
    """Run a health check. Return None if it passes in time, and its output otherwise.

    Raises:
        Retryable: The check could not be started. This does not mean the container is unhealthy.
    """
    kind, *rest = check.test
    timeout_s = check.timeout_ns / SECOND_NS
    argv = (*SHELL, rest[0]) if kind == "CMD-SHELL" else tuple(rest)
    body = {"AttachStdout": True, "AttachStderr": True, "Cmd": list(argv)}
    try:
        response = await api.post(ApiPath("containers", container_id, "exec"), body)
    except ApiError as error:
        if error.status == NOT_FOUND:
            # The container may be running nevertheless.
            raise Retryable(UNLISTED) from error
        if error.status == CONFLICT:
            return NOT_RUNNING
        raise translate_error(error, "failed to run health check") from error
    exec_id, output = str(response["Id"]), bytearray()
    running = work.spawn("docker-probe", _run_exec(api, env, exec_id, output))
    try:
        await asyncio.wait((running,), timeout=timeout_s)
        pid = 0
        if not running.done():
            # The time that a busy engine needs to start the process does not count.
            pid = await _wait_for_pid(api, env, exec_id)
            remaining_s = timeout_s - _read_age_s(container_id, pid) if pid else POLL_INTERVAL_S
            await asyncio.wait((running,), timeout=max(0.0, remaining_s))
        if running.done():
            return _get_result(running.result(), _text(output))
        text = _text(output)
        if pid:
            await _kill_tree(env, work, container_id, pid)
        elif (await api.get(ApiPath("exec", exec_id, "json"))).get("ExitCode") is None:
            raise Retryable("the engine did not start the command in time")
    except ApiError as error:
        if _RUNTIME_ERROR.search(error.message):
            return classify_failure(error.message[-OUTPUT_LIMIT_BYTES:], is_started=False)
        raise translate_error(error, "failed to run health check") from error
    finally:
        running.cancel()
        running.add_done_callback(lambda done: done.cancelled() or done.exception())
    return describe_timeout(timeout_s, text)


def _get_result(state: Mapping[str, Any], output: str) -> str | None:
    if (code := int(state["ExitCode"])) == 0:
        return None
    # Docker reports the runtime's error as output. Podman clears the PID of every finished exec.
    is_runtime_error = not state.get("Pid") and _RUNTIME_ERROR.search(output) is not None
    return classify_failure(output or f"exit code {code}", is_started=not is_runtime_error)


def _read_age_s(container_id: str, pid: int) -> float:
    """Return how long a process has been running, or infinity if it is not visible from here."""
    with contextlib.suppress(OSError):
        if is_in_container(container_id, pid) and (process := procfs.read_stat(pid)):
            started_at = process.start_ticks / os.sysconf("SC_CLK_TCK")
            return max(0.0, float(Path("/proc/uptime").read_text().split()[0]) - started_at)
    return math.inf


def describe(record: ContainerRecord, known_inodes: set[int]) -> ProbedTask:
    """Return the network and the processes of a running container, for a built-in probe.

    Raises Retryable if the container's processes are not visible to the agent.
    """
    if record.namespace:
        return ProbedTask(namespace=record.namespace, list_pids=None, known_inodes=known_inodes)

    def is_member(pid: int) -> bool:
        try:
            return is_in_container(record.container_id, pid)
        except (FileNotFoundError, ProcessLookupError):
            return False

    def list_pids() -> Iterator[int]:
        return filter(is_member, (int(name) for name in os.listdir("/proc") if name.isdecimal()))

    if record.started is None or not is_member(record.started.pid):
        raise Retryable("the container's main process is not visible to the agent")
    namespace = f"/proc/{record.started.pid}/ns/net"
    return ProbedTask(namespace=namespace, list_pids=list_pids, known_inodes=known_inodes)


class ContainerNetwork(NamedTuple):
    """What a process on the node needs in order to connect as a container does."""

    namespace: str
    cgroup: str
    """The directory of a cgroup in which virtual IPs work, or "" if none is needed."""
    files: tuple[tuple[str, str], ...]
    """The resolver's files, as (path on the node, path in the container)."""


async def find_network(api: DockerApi, record: ContainerRecord) -> ContainerNetwork:
    """Return a running container's network. Raises Rejected or Retryable on failure."""
    try:
        details = await api.get(ApiPath("containers", record.container_id, "json"))
    except ApiError as error:
        raise translate_error(error, "failed to inspect the container") from error
    targets = {"ResolvConfPath": "/etc/resolv.conf", "HostsPath": "/etc/hosts"}
    files = tuple((str(details[key]), path) for key, path in targets.items() if details.get(key))
    # netproxy creates the cgroup for processes next to the parent cgroup of containers.
    roots = CGROUP_ROOTS if record.cgroup_parent else ()
    cgroups = (f"{root}{os.path.dirname(record.cgroup_parent)}/{TASKS_CGROUP}" for root in roots)
    cgroup = next(filter(os.path.isdir, cgroups), "")
    return ContainerNetwork(describe(record, set()).namespace, cgroup, files)


async def _run_exec(api: DockerApi, env: Env, exec_id: str, output: bytearray) -> Mapping[str, Any]:
    execution = api.get_exec(exec_id)
    async with contextlib.AsyncExitStack() as stack:
        stream = execution.start(detach=False)
        stack.push_async_callback(_close, stream)
        while (chunk := await api.call(stream.read_out(), NO_DEADLINE_S)) is not None:
            output.extend(chunk.data)
            del output[:-OUTPUT_LIMIT_BYTES]
            if pause_s := charge_output(len(chunk.data)):
                await env.clock.sleep(pause_s)
    return await _wait_for_exit(api, env, exec_id)


async def wait_for_exit_code(api: DockerApi, env: Env, exec_id: str) -> int:
    """Return the exit code of an exec after its output closes. Raises ApiError or Retryable."""
    return int((await _wait_for_exit(api, env, exec_id))["ExitCode"])


async def _wait_for_exit(api: DockerApi, env: Env, exec_id: str) -> Mapping[str, Any]:
    while True:
        state: Mapping[str, Any] = await api.get(ApiPath("exec", exec_id, "json"))
        if not state.get("Running") and state.get("ExitCode") is not None:
            return state
        await env.clock.sleep(POLL_INTERVAL_S)


async def _close(stream: Any) -> None:
    with contextlib.suppress(aiohttp.ClientError, OSError, AssertionError):
        await stream.close()


async def kill(api: DockerApi, env: Env, exec_id: str, container_id: str) -> None:
    """Kill an exec's process if it runs on this node. The API has no call for this."""
    pid = await _wait_for_pid(api, env, exec_id)
    if pid and (process := procfs.read_stat(pid)) is not None:
        _kill_process(container_id, process)


async def kill_with_children(
    api: DockerApi, env: Env, work: BackgroundWork, exec_id: str, container_id: str
) -> None:
    """Kill an exec's process and the processes that it started, if they run on this node."""
    if pid := await _wait_for_pid(api, env, exec_id):
        await _kill_tree(env, work, container_id, pid)


async def _wait_for_pid(api: DockerApi, env: Env, exec_id: str) -> int:
    """Return the PID of a running exec, or 0 if it has exited or does not start.

    A busy engine may start the process only after the caller has given up.
    """
    deadline = env.now() + START_LIMIT_S
    while True:
        state = await api.get(ApiPath("exec", exec_id, "json"))
        pid = int(state.get("Pid") or 0)
        if state.get("Running") and pid > 1:
            return pid
        if state.get("ExitCode") is not None or env.now() > deadline:
            return 0
        await env.clock.sleep(POLL_INTERVAL_S)


async def _kill_tree(env: Env, work: BackgroundWork, container_id: str, pid: int) -> None:
    """Kill an exec and the processes that it started. Runtimes give each exec a new session.

    Children are killed before their parents, so that the parents can reap them. Orphans would
    remain as zombies, because the main process of most containers does not reap them.
    """
    for number in range(KILL_ROUNDS):
        tree = find_process_tree(await work.in_thread(procfs.all_stats), pid)
        targets = find_leaves(tree) if number < LEAF_ROUNDS else tree
        if not sum(_kill_process(container_id, process) for process in targets):
            return
        await env.clock.sleep(REAP_DELAY_S)


def _kill_process(container_id: str, process: Stat) -> bool:
    """Kill a process of the container. Return False if it cannot be killed from this machine."""
    with contextlib.suppress(OSError):
        if (fd := procfs.open_unchanged(process)) is not None:
            try:
                # With a remote engine, the PID may belong to an unrelated local process.
                if is_in_container(container_id, process.pid):
                    procfs.send_signal(fd, signal.SIGKILL)
                    return True
            finally:
                os.close(fd)
    return False


def is_in_container(container_id: str, pid: int) -> bool:
    """Return whether a local process belongs to a container. Raises OSError if it has exited."""
    return container_id in Path(f"/proc/{pid}/cgroup").read_text()


def _text(output: bytearray) -> str:
    return bytes(output).decode(errors="replace").strip()
