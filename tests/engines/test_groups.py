"""Containers that share the namespaces of an owner, with each kind of engine."""

from __future__ import annotations

import asyncio
import functools
import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from skep.domain.base import SECOND_NS, TaskId, replace
from skep.domain.messages.session import Assignment
from skep.domain.rows.problems import TaskReason
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.hooks import Hook
from skep.domain.spec.probes import TCP
from skep.domain.spec.service import HealthCheck
from skep.domain.spec.stopping import StopPolicy
from skep.errors import Rejected, Retryable
from skep.runtime.disk import RealDisk
from skep.worker import purge
from skep.worker.engine.adapters import procfs
from skep.worker.engine.adapters.probe_sockets import read_listeners
from skep.worker.engine.docker.adapters import groups
from skep.worker.engine.docker.adapters.cgroups import UsageReader
from skep.worker.engine.protocol import HookRun
from tests.e2e.dockerbench import ADDRESS, NODE, Bench, assignment, eventually, on_bench
from tests.support.agent_process import agent_process, fake_leader, until
from tests.support.dockerd import ApiError, Dockerd, dockerd
from tests.support.engines import KINDS
from tests.support.local_cluster import is_alive

VPN, APP, TAIL = TaskId("vpn"), TaskId("app"), TaskId("tail")
STUBBORN = "echo up; exec sleep 1000"
NETWORK = ContainerSpec(network_mode="service:vpn")
SHAREABLE = ContainerSpec(ipc="shareable")


@pytest.fixture(
    scope="module", params=[kind for kind in KINDS if not kind.store], ids=lambda kind: kind.name
)
def docker(request: pytest.FixtureRequest) -> Iterator[Dockerd]:
    with dockerd(kind=request.param) as engine:
        yield engine


def member(name: str, script: str = STUBBORN, *owners: TaskId, **more: Any) -> Assignment:
    """Return a task of stack "shop", which has the same name as its service."""
    base = assignment(name, "sh", "-c", script, **more)
    task = replace(base.task, service_name=name, owner_task_ids=owners)
    return replace(base, task=task, spec=replace(base.spec, name=name), stack="shop")


async def run(bench: Bench, assigned: Assignment) -> int:
    """Start a task, and return its PID."""
    await bench.engine.prepare(assigned, NODE)
    return (await bench.engine.start(assigned.task.id)).pid


def namespaces(pid: int) -> dict[str, str]:
    return {kind: os.readlink(f"/proc/{pid}/ns/{kind}") for kind in ("net", "pid", "ipc")}


def file_in(pid: int, path: str) -> Path:
    return Path(f"/proc/{pid}/root{path}")


def count_watchdogs(owner_pid: int) -> int:
    """Count the group watchdogs that have a pidfd for a process."""
    count = 0
    for stat in procfs.all_stats():
        directory = Path(f"/proc/{stat.pid}")
        try:
            if b"\0skep-group-watchdog\0" in (directory / "cmdline").read_bytes():
                infos = (path.read_text() for path in (directory / "fdinfo").iterdir())
                count += any(f"\nPid:\t{owner_pid}\n" in info for info in infos)
        except OSError:
            continue
    return count


@pytest.mark.parametrize("on_network", [True, False])
def test_dependents_share_namespaces_and_files(
    tmp_path: Path, docker: Dockerd, on_network: bool
) -> None:
    async def body(bench: Bench) -> None:
        own = replace(SHAREABLE, network_mode="" if on_network else "none")
        owner = await run(bench, member("vpn", on_network=on_network, container=own))
        modes = replace(NETWORK, pid="service:vpn", ipc="service:vpn", init=True)
        app = await run(bench, member("app", "httpd -f -p 8080", VPN, container=modes))
        chained = ContainerSpec(network_mode="service:app")
        tail = await run(bench, member("tail", STUBBORN, APP, container=chained))
        assert namespaces(app) == namespaces(owner)
        assert namespaces(tail).items() & namespaces(owner).items() == {
            ("net", namespaces(owner)["net"])
        }
        assert bench.network.attached == ({VPN} if on_network else set())
        # Without a network, Podman does not share the resolver's files.
        rewritten = [(app, "/dev/shm/segment"), *[(tail, "/etc/resolv.conf")] * on_network]
        for pid, path in rewritten:
            file_in(owner, path).write_text("nameserver 10.8.0.1\n")
            assert file_in(pid, path).read_text() == "nameserver 10.8.0.1\n"
        for path in ("/etc/hostname", *["/etc/hosts"] * on_network):
            assert file_in(tail, path).read_text() == file_in(owner, path).read_text()
        assert (ADDRESS in file_in(app, "/etc/hosts").read_text()) is on_network

        check = HealthCheck(test=(TCP, "8080"))
        await eventually(lambda: any(item.port == 8080 for item in read_listeners(app)))
        assert await bench.engine.probe(APP, check) is None
        assert await bench.engine.probe(TAIL, HealthCheck(test=("CMD", "true"))) is None
        usages = map(
            UsageReader(has_joined_network=bench.engine.groups.has_joined_network).read,
            (owner, app),
        )
        assert [usage and usage.sent_bytes is not None for usage in usages] == [True, False]

        # Replacing a dependent does not affect its owner, nor does removing them in any order.
        for task_id in (TAIL, APP):
            await bench.engine.stop(task_id)
            assert not (await bench.wait_for_exit(task_id)).has_lost_owner
        assert is_alive(owner)
        await bench.engine.stop(VPN)
        for task_id in (VPN, APP, TAIL):
            await bench.engine.remove(task_id)
        assert bench.container_names() == []

    on_bench(tmp_path, docker, body)


def test_dependent_is_checked_in_isolation_and_never_starts_there(
    tmp_path: Path, docker: Dockerd
) -> None:
    async def body(bench: Bench) -> None:
        waiting = member("app", container=replace(NETWORK, pid="service:vpn"))
        waiting = replace(waiting, task=replace(waiting.task, desired_state=DesiredState.READY))
        await bench.engine.prepare(waiting, NODE)
        with pytest.raises(Rejected, match="not created in the namespaces"):
            await bench.engine.start(APP)
        await bench.engine.remove(APP)
        bound = replace(waiting, task=replace(waiting.task, owner_task_ids=(VPN,)))
        await bench.engine.prepare(member("vpn", on_network=True), NODE)
        with pytest.raises(Retryable, match="is not running"):
            await bench.engine.prepare(bound, NODE)
        owner = (await bench.engine.start(VPN)).pid
        await bench.engine.prepare(bound, NODE)
        os.kill(owner, signal.SIGKILL)
        await bench.wait_for_exit(VPN)
        with pytest.raises(Retryable, match="is not running"):
            await bench.engine.start(APP)
        with pytest.raises(ApiError):
            docker.call("POST", "/containers/app.3.app/start")

    on_bench(tmp_path, docker, body)


@pytest.mark.parametrize("action", ["kill", "restart?t=0"])
def test_namespace_is_released_after_its_dependents_are_killed(
    tmp_path: Path, docker: Dockerd, action: str
) -> None:
    async def body(bench: Bench) -> None:
        await run(bench, member("vpn", on_network=True))
        pids = [await run(bench, member("app", STUBBORN, VPN, container=NETWORK))]
        step = Hook(command=("sleep", "1000"), is_per_replica=True)
        chained = ContainerSpec(network_mode="service:app")
        tail = member("tail", STUBBORN, APP, container=chained, pre_start=(step,))
        await bench.engine.prepare(tail, NODE)
        hook = HookRun(name="pre_start.0", hook=step, is_pre_start=True)
        running = asyncio.ensure_future(bench.engine.run_hook(TAIL, hook))
        await eventually(lambda: bool(bench.engine._get(TAIL).step_pid))
        pids.append(bench.engine._get(TAIL).step_pid)
        assert namespaces(pids[1])["net"] == namespaces(pids[0])["net"]
        detach = bench.network.detach
        survivors: list[int] = []

        async def note_survivors(task_id: TaskId) -> None:
            survivors.extend(filter(is_alive, pids if task_id == VPN else ()))
            await detach(task_id)

        bench.network.detach = note_survivors  # type: ignore[method-assign]
        call = functools.partial(docker.call, "POST", f"/containers/vpn.3.vpn/{action}")
        await asyncio.gather(asyncio.to_thread(call), return_exceptions=True)
        assert not (await bench.wait_for_exit(VPN)).has_lost_owner
        assert (survivors, bench.network.attached) == ([], set())
        assert (await bench.wait_for_exit(APP)).has_lost_owner
        with pytest.raises(Retryable, match="is not running"):
            await running

    on_bench(tmp_path, docker, body)


def test_dependent_cannot_be_restarted_without_the_agent(tmp_path: Path, docker: Dockerd) -> None:
    if docker.kind.is_podman:
        pytest.skip("Podman does not use Skep's runtime")

    async def body(bench: Bench) -> None:
        await run(bench, member("vpn", on_network=True))
        await run(bench, member("app", STUBBORN, VPN, container=NETWORK))
        await bench.engine.close()
        with pytest.raises(ApiError, match="only supports containers started by the Skep agent"):
            docker.call("POST", "/containers/app.3.app/restart")
        await bench.restart()

    on_bench(tmp_path, docker, body)


def test_restart_that_overtakes_the_record_of_the_exit_is_undone(
    tmp_path: Path, docker: Dockerd
) -> None:
    async def body(bench: Bench) -> None:
        await run(bench, member("vpn", on_network=True))
        await run(bench, member("app", STUBBORN, VPN, container=NETWORK))
        await run(bench, member("tail", container=ContainerSpec(network_mode="none")))
        await bench.engine.watch.attempted.wait()
        task = bench.engine._get(TAIL)
        async with task.lock:
            await asyncio.to_thread(docker.call, "POST", "/containers/tail.3.tail/restart?t=0")
            # Events arrive in order, so the engine has then handled the start.
            await asyncio.to_thread(docker.call, "POST", "/containers/app.3.app/kill")
            await eventually(lambda: bench.engine._get(APP).has_died)
        await bench.wait_for_exit(TAIL)
        await eventually(lambda: not docker.inspect("tail.3.tail")["State"]["Running"])

    on_bench(tmp_path, docker, body)


def test_stop_signal_from_outside_kills_the_dependents_first(
    tmp_path: Path, docker: Dockerd
) -> None:
    if docker.kind.is_podman:
        pytest.skip("Podman's events do not name the signal")

    async def body(bench: Bench) -> None:
        owner = await run(bench, member("vpn", grace_s=5))
        await run(bench, member("app", STUBBORN, VPN, container=NETWORK))
        await bench.engine.watch.attempted.wait()
        docker.call("POST", "/containers/vpn.3.vpn/kill?signal=TERM")
        assert (await bench.wait_for_exit(APP)).has_lost_owner
        assert is_alive(owner)
        # It ignores the signal, but may have removed its rules.
        assert (await bench.wait_for_exit(VPN)).exit_code == 137

    on_bench(tmp_path, docker, body)


def test_dependents_in_a_pid_namespace(tmp_path: Path, docker: Dockerd) -> None:
    async def body(bench: Bench) -> None:
        owner = await run(bench, member("vpn"))
        modes = ContainerSpec(network_mode="none", pid="service:vpn")
        app = await run(bench, member("app", "sleep 1000 & wait", VPN, container=modes))
        await run(bench, member("tail", STUBBORN, VPN, container=modes))

        def list_children() -> list[int]:
            return [stat.pid for stat in procfs.all_stats() if stat.parent == app]

        await eventually(lambda: bool(list_children()))
        [child] = list_children()
        os.kill(app, signal.SIGKILL)
        assert not (await bench.wait_for_exit(APP)).has_lost_owner
        assert (is_alive(child), is_alive(owner)) == (False, True)
        # The kernel reports this dependent's exit before its owner's.
        os.kill(owner, signal.SIGKILL)
        assert (await bench.wait_for_exit(TAIL)).has_lost_owner

    on_bench(tmp_path, docker, body)


def test_dependent_is_killed_without_the_agent_and_the_engine(
    tmp_path: Path, docker: Dockerd
) -> None:
    async def body(bench: Bench) -> None:
        owner = await run(bench, member("vpn", on_network=True, container=SHAREABLE))
        app = await run(bench, member("app", STUBBORN, VPN, container=NETWORK))
        docker.kill(signal.SIGTERM)
        docker.start()
        assert [task.exit for task in await bench.restart()] == [None, None]
        modes = replace(NETWORK, ipc="service:vpn")
        tail = await run(bench, member("tail", STUBBORN, VPN, container=modes))
        await eventually(lambda: count_watchdogs(owner) == 1)
        await bench.engine.close()
        docker.kill()
        os.kill(owner, signal.SIGKILL)
        await eventually(lambda: not (is_alive(app) or is_alive(tail)))
        docker.start()
        exits = {task.task_id: task.exit for task in await bench.restart()}
        lost = {task_id for task_id, exit_ in exits.items() if exit_ and exit_.has_lost_owner}
        assert lost == {APP, TAIL}

    on_bench(tmp_path, docker, body)


def test_agent_without_root_kills_dependents_through_the_engine(
    tmp_path: Path, docker: Dockerd, monkeypatch: pytest.MonkeyPatch
) -> None:
    def deny(*_: object) -> bool:
        raise PermissionError

    async def body(bench: Bench) -> None:
        owner = await run(bench, member("vpn"))
        app = await run(bench, member("app", STUBBORN, VPN, container=NETWORK))
        os.kill(owner, signal.SIGKILL)
        await bench.wait_for_exit(VPN)
        assert not is_alive(app)
        assert (await bench.wait_for_exit(APP)).has_lost_owner

    monkeypatch.setattr(procfs, "send_signal", deny)
    monkeypatch.setattr(groups, "replace_watchdog", lambda *_: None)
    on_bench(tmp_path, docker, body)


def test_engine_shutdown_does_not_leave_a_dependent_behind_its_owner(tmp_path: Path) -> None:
    async def body(bench: Bench) -> None:
        owner = await run(bench, member("vpn", grace_s=3))
        app = await run(bench, member("app", STUBBORN, VPN, container=NETWORK, grace_s=1000))
        await bench.engine.close()
        stopping = asyncio.ensure_future(asyncio.to_thread(bench.dockerd.kill, signal.SIGTERM))
        await eventually(lambda: not is_alive(app))
        assert is_alive(owner)
        await stopping
        bench.dockerd.start()
        await bench.restart()
        assert (await bench.wait_for_final_exit(APP)).has_lost_owner

    with dockerd(has_live_restore=False) as engine:
        on_bench(tmp_path, engine, body)


def test_purge_stops_dependents_first(tmp_path: Path, docker: Dockerd) -> None:
    async def body(bench: Bench) -> None:
        await run(bench, member("vpn"))
        app = await run(bench, member("app", STUBBORN, VPN, container=NETWORK))
        stop, was_alive = bench.engine.stop, {}

        async def note_stop(task_id: TaskId, policy: StopPolicy | None = None) -> None:
            was_alive[task_id] = is_alive(app)
            await stop(task_id, policy)

        bench.engine.stop = note_stop  # type: ignore[method-assign]
        await purge._purge_engine(bench.engine, {})
        assert (was_alive, bench.container_names()) == ({APP: True, VPN: False}, [])

    on_bench(tmp_path, docker, body)


def test_agent_starts_and_stops_a_group_in_order(tmp_path: Path, docker: Dockerd) -> None:
    # The dependent takes longer to exit, and would be killed if its owner exited first.
    slow = "trap 'sleep 0.5; exit 0' TERM; touch /tmp/up; sleep 1000 & wait"
    quick = "trap 'exit 0' TERM; sleep 1000 & wait"

    def locate_flag(name: str) -> Path:
        return file_in(docker.inspect(f"{name}.3.{name}")["State"]["Pid"], "/tmp/up")

    async def body() -> None:
        disk = RealDisk(tmp_path / "leader")
        leader = fake_leader(tmp_path, disk)
        test = ("CMD", "test", "-e", "/tmp/up")
        health = HealthCheck(test=test, interval_ns=SECOND_NS // 5, retries=1000)
        leader.assignments = {
            APP: member("app", slow, VPN, container=NETWORK, grace_s=30),
            VPN: member("vpn", quick, health=health, grace_s=30),
        }
        listener = await leader.serve()
        settings = {"managers": [listener.address], "node_id": "w1groups", "docker": docker.url}
        with agent_process(tmp_path, **settings) as agent:
            agent.start()
            await until(
                "vpn started", lambda: VPN in leader.stored and bool(leader.stored[VPN].pid)
            )
            await until("app prepared", lambda: leader.is_in("app", TaskState.READY))
            assert leader.stored[APP].message == "waiting for vpn.3 to become healthy"
            locate_flag("vpn").touch()
            await until("app started", lambda: leader.is_in("app", TaskState.RUNNING))
            await until("app handles signals", locate_flag("app").exists)
            agent.stop(signal.SIGKILL)
            await until("noticed", lambda: not leader.has_session)
            agent.start()
            await until("back", lambda: leader.has_session)
            await leader.set_desired_state("vpn", DesiredState.SHUTDOWN)
            await until("vpn stopped", lambda: leader.is_in("vpn", TaskState.SHUTDOWN))
            assert leader.stored[APP].reason is TaskReason.OWNER_STOPPED
            assert (leader.stored[APP].exit_code, leader.stored[VPN].exit_code) == (0, 0)
            agent.stop(signal.SIGTERM)
        assert leader.problems == []
        await listener.close()
        disk.close()

    try:
        asyncio.run(body())
    finally:
        docker.clear()
