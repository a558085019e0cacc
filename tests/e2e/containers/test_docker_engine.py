"""Containers on a real Docker engine, including failures of the engine and the agent."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import io
import json
import os
import shutil
import signal
import socket
import sqlite3
import subprocess
import tarfile
import threading
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from skep.domain import ingress
from skep.domain.base import SECOND_NS, TaskId, pairs, replace
from skep.domain.messages.session import FileKind
from skep.domain.rows.states import DesiredState
from skep.domain.spec.container import ContainerSpec, Device, PullPolicy, Ulimit
from skep.domain.spec.service import HealthCheck, Resources
from skep.domain.spec.stopping import StopPolicy
from skep.domain.spec.storage import FileReference, Mount, MountKind
from skep.domain.system_users import ROUTER_UID
from skep.domain.tasktext import reveal
from skep.errors import Rejected, Retryable
from skep.runtime import quarantine
from skep.worker.engine.adapters import port_watcher
from skep.worker.engine.core.check_output import NotExecutable
from skep.worker.engine.docker.adapters.api import DockerApi
from skep.worker.engine.docker.adapters.files import ContainerFiles, ensure_tmpfs, unmount_tmpfs
from skep.worker.engine.docker.core.records import PREFLIGHT_SUFFIX, ContainerRecord
from skep.worker.engine.protocol import ExistingState, LogQuery, PortWatch
from tests.e2e.dockerbench import (
    ADDRESS,
    DEADLINE_S,
    NODE,
    Bench,
    assignment,
    docker,
    eventually,
    on_bench,
)
from tests.support import podman
from tests.support.dockerd import (
    BUSYBOX,
    GLIBC,
    Dockerd,
    busybox_files,
    dockerd,
    unavailable_reason,
)
from tests.support.local_cluster import is_alive
from tests.support.netns import run_in
from tests.support.ports import find_free_ports
from tests.support.privileges import Privileges, read_privileges

__all__ = ["docker"]


T1 = TaskId("t1")
# Long enough for a removal that does not block to finish.
ENOUGH_S = 0.5
SLEEP = ("sleep", "1000")
MAKE_ETH0 = """
ip link add eth0 up type bridge
ip address add 10.9.0.2/24 dev eth0
ip route add default via 10.9.0.1
"""
SHOW_NETWORK = """
ip -4 -oneline address
ip -4 route show table all
ip rule
nft list ruleset
sysctl net.ipv4.conf
"""


@pytest.fixture
def mortal_docker() -> Iterator[Dockerd]:
    """A dockerd without live-restore, so its containers stop when it does."""
    if reason := unavailable_reason():
        pytest.skip(reason)
    with dockerd(has_live_restore=False) as engine:
        yield engine


def test_task_runs_exits_and_is_removed(tmp_path: Path, docker: Dockerd) -> None:
    async def body(bench: Bench) -> None:
        await bench.engine.prepare(assignment("t1", "sh", "-c", "echo hi; exit 3"), NODE)
        assert docker.inspect("web.3.t1")["State"]["Status"] == "created"
        await bench.engine.start(T1)
        exit_ = await bench.wait_for_exit("t1")
        assert (exit_.exit_code, exit_.reason) == (3, "")
        assert bench.output("t1") == "hi\n"
        await bench.engine.remove(T1)
        assert bench.container_names() == []
        assert not (bench.places.directory / "t1").exists()

    on_bench(tmp_path, docker, body)


def test_container_has_hosts_dns_environment_and_address(tmp_path: Path, docker: Dockerd) -> None:
    async def body(bench: Bench) -> None:
        line = "cat /etc/hosts /etc/resolv.conf; hostname; env; pwd; ip -o addr; getent hosts db"
        container = ContainerSpec(extra_hosts=('db:{{vip "db"}}',))
        await bench.run(
            "t1",
            *("/bin/sh", "-c", line.replace("ip -o addr; getent hosts db", "ip -o addr")),
            on_network=True,
            container=container,
            env=(("SLOT", "{{.Task.Slot}}"),),
            working_dir="/tmp",
        )
        await bench.wait_for_exit("t1")
        output = bench.output("t1")
        assert f"{ADDRESS}\tt1\n" in output
        assert "10.9.9.9\tdb\n" in output
        assert "nameserver 127.0.0.11\noptions ndots:0\n" in output
        assert "SLOT=3\n" in output
        assert "\n/tmp\n" in output
        assert f"inet {ADDRESS}/32" in output
        assert bench.network.attached == set()

        await bench.run(
            "t2",
            *("/bin/sh", "-c", "getent hosts t2 db"),
            image=GLIBC,
            on_network=True,
            container=container,
        )
        assert (await bench.wait_for_exit("t2")).exit_code == 0, bench.output("t2")
        assert {line.split()[0] for line in bench.output("t2").splitlines()} == {
            ADDRESS,
            "10.9.9.9",
        }

    on_bench(tmp_path, docker, body)


def test_a_container_never_runs_without_its_network(tmp_path: Path, docker: Dockerd) -> None:
    async def body(bench: Bench) -> None:
        await bench.engine.prepare(assignment("t1", *SLEEP, on_network=True), NODE)
        await bench.network.detach(T1)
        with pytest.raises(Rejected, match=r"network namespace (no longer exists|of container)"):
            await bench.engine.start(T1)
        assert docker.inspect("web.3.t1")["State"]["Status"] == "created"
        await bench.engine.stop(T1)
        await bench.engine.remove(T1)
        assert bench.container_names() == []

    on_bench(tmp_path, docker, body)


def test_docker_does_not_modify_container_network(tmp_path: Path, docker: Dockerd) -> None:
    """Up to Docker 27, Skep's runtime removes dockerd's network hook.

    Docker 28 has no such hook, and uses the namespace that the container is already in.
    """

    async def body(bench: Bench) -> None:
        await bench.engine.prepare(assignment("t1", *SLEEP, on_network=True), NODE)
        namespace = Path(f"/run/netns/{bench.network.prefix}-t1")
        run_in(namespace, _run, MAKE_ETH0)
        before = run_in(namespace, _run, SHOW_NETWORK)
        await bench.engine.start(T1)
        inside = Path(f"/proc/{docker.inspect('web.3.t1')['State']['Pid']}/ns/net")
        assert inside.samefile(namespace)
        assert run_in(namespace, _run, SHOW_NETWORK) == before
        # Keep the namespace open, or the kernel may reuse its inode number for another test.
        with namespace.open():
            name = f"net:[{namespace.stat().st_ino}]"
            assert name in Path("/proc/self/mountinfo").read_text()
            await bench.engine.stop(T1)
            await bench.engine.remove(T1)
            # dockerd does not keep the namespace mounted either.
            assert name not in Path("/proc/self/mountinfo").read_text()

    on_bench(tmp_path, docker, body)


def _run(script: str) -> str:
    return subprocess.run(("sh", "-ec", script), check=True, capture_output=True, text=True).stdout


def test_removed_task_is_freed_without_garbage_collection(tmp_path: Path, docker: Dockerd) -> None:
    async def body(bench: Bench) -> None:
        await bench.run("t1", *SLEEP, grace_s=0.0)
        task = weakref.ref(bench.engine._tasks.find(T1))
        await bench.engine.stop(T1)
        await bench.engine.remove(T1)
        tasks.append(task)

    tasks: list[Callable[[], object]] = []
    gc.disable()
    try:
        on_bench(tmp_path, docker, body)
        assert [task() for task in tasks] == [None]
    finally:
        gc.enable()


def test_stop_sends_signal_then_kills(tmp_path: Path, docker: Dockerd) -> None:
    async def body(bench: Bench) -> None:
        polite = "trap 'echo bye; exit 0' USR1; echo up; while :; do sleep 0.01; done"
        await bench.run("t1", "sh", "-c", polite, stop_signal="SIGUSR1", grace_s=30.0)
        await bench.wait_for_output("t1", "up")
        await bench.engine.stop(T1)
        assert (await bench.wait_for_exit("t1")).exit_code == 0
        assert "bye" in bench.output("t1")

        stubborn = "trap '' TERM; echo up; while :; do sleep 0.01; done"
        await bench.run("t2", "sh", "-c", stubborn, grace_s=0.2, on_network=True)
        await bench.wait_for_output("t2", "up")
        await bench.engine.stop(TaskId("t2"))
        assert (await bench.wait_for_exit("t2")).exit_code == 137
        assert bench.network.attached == set()
        # Stopping is idempotent, and accepts unknown tasks.
        await bench.engine.stop(TaskId("t2"))
        await bench.engine.stop(TaskId("t9"))

    on_bench(tmp_path, docker, body)


def test_image_stop_signal_is_used(tmp_path: Path, docker: Dockerd) -> None:
    async def body(bench: Bench) -> None:
        image = "skep-test/quits:1"
        docker.build_image(image, f"FROM {BUSYBOX}", "STOPSIGNAL SIGQUIT")
        line = "trap 'exit 7' QUIT; echo up; while :; do sleep 0.01; done"
        await bench.run("t1", "sh", "-c", line, image=image, grace_s=30.0)
        await bench.wait_for_output("t1", "up")
        await bench.engine.stop(T1)
        assert (await bench.wait_for_exit("t1")).exit_code == 7
        # It also applies once the service no longer specifies a signal.
        await bench.run("t2", "sh", "-c", line, image=image, stop_signal="SIGKILL", grace_s=0.01)
        await bench.wait_for_output("t2", "up")
        await bench.engine.stop(TaskId("t2"), StopPolicy(signal="", grace_ns=30 * SECOND_NS))
        assert (await bench.wait_for_exit("t2")).exit_code == 7
        line = f"trap 'exit 8' TERM; {line}"
        await bench.run("t3", "sh", "-c", line, image=image, stop_signal="SIGTERM", grace_s=30.0)
        await bench.wait_for_output("t3", "up")
        await bench.engine.stop(TaskId("t3"))
        assert (await bench.wait_for_exit("t3")).exit_code == 8

    on_bench(tmp_path, docker, body)


def test_external_removal_is_reported_as_kill(tmp_path: Path, docker: Dockerd) -> None:
    async def body(bench: Bench) -> None:
        await bench.run("t1", *SLEEP, on_network=True)
        docker.call("DELETE", "/containers/web.3.t1?force=1")
        exit_ = await bench.wait_for_exit("t1")
        assert exit_.exit_code == 137
        assert bench.network.attached == set()
        await bench.engine.remove(T1)

    on_bench(tmp_path, docker, body)


def test_external_stop_is_reported(tmp_path: Path, docker: Dockerd) -> None:
    async def body(bench: Bench) -> None:
        await bench.run(
            "t1", "sh", "-c", "trap 'exit 3' TERM; echo up; while :; do sleep 0.01; done"
        )
        await bench.wait_for_output("t1", "up")
        docker.call("POST", "/containers/web.3.t1/stop")
        exit_ = await bench.wait_for_exit("t1")
        assert exit_.exit_code == 3
        if not podman.IS_ENABLED:  # Podman does not report that a container was stopped.
            assert "the Docker engine sent SIGTERM" in exit_.reason

    on_bench(tmp_path, docker, body)


def test_exited_container_is_stopped_if_restarted_externally(
    tmp_path: Path, docker: Dockerd
) -> None:
    async def body(bench: Bench) -> None:
        for task_id in ("t1", "t2"):
            await bench.run(task_id, *SLEEP)
            await bench.engine.stop(TaskId(task_id))
        docker.call("POST", "/containers/web.3.t1/start")
        await eventually(lambda: not docker.inspect("web.3.t1")["State"]["Running"])
        # This also holds if no agent was running at the time.
        await bench.engine.close()
        docker.call("POST", "/containers/web.3.t2/start")
        existing = await bench.restart()
        assert {task.state for task in existing} == {ExistingState.ENDED}
        await eventually(lambda: not docker.inspect("web.3.t2")["State"]["Running"])

    on_bench(tmp_path, docker, body)


def test_container_and_its_checks_get_a_raised_oom_score(tmp_path: Path, docker: Dockerd) -> None:
    async def body(bench: Bench) -> None:
        await bench.run("t1", "sleep", "1000")
        for pid in ("1", "self"):
            check = HealthCheck(test=("CMD", "grep", "-qx", "500", f"/proc/{pid}/oom_score_adj"))
            assert await bench.engine.probe(TaskId("t1"), check) is None

    on_bench(tmp_path, docker, body)


def test_out_of_memory_is_reported(tmp_path: Path, docker: Dockerd) -> None:
    async def body(bench: Bench) -> None:
        limits = Resources(memory_bytes=16 << 20)
        await bench.run("t1", "tail", "/dev/zero", limits=limits)
        exit_ = await bench.wait_for_exit("t1")
        assert exit_.exit_code == 137
        # A busy engine may miss the OOM event, in which case the reason is reported as probable.
        assert reveal(exit_.reason).endswith("out of memory: its limit is 16777216 bytes (OOM)")

    on_bench(tmp_path, docker, body)


def test_restarted_agent_adopts_existing_containers(tmp_path: Path, docker: Dockerd) -> None:
    async def body(bench: Bench) -> None:
        health = HealthCheck(test=("CMD", "true"))
        await bench.run("runs", *SLEEP, health=health, on_network=True)
        await bench.run("ends", "sh", "-c", "sleep 0.2; exit 4")
        await bench.engine.prepare(assignment("waits", *SLEEP), NODE)
        started = await bench.engine.start(TaskId("runs"))
        docker_id = docker.inspect("web.3.runs")["Id"]

        await bench.engine.close()
        await eventually(lambda: not docker.inspect("web.3.ends")["State"]["Running"])
        existing = {task.task_id: task for task in await bench.restart()}
        assert {id_: task.state for id_, task in existing.items()} == {
            "runs": ExistingState.RUNNING,
            "ends": ExistingState.ENDED,
            "waits": ExistingState.PREPARED,
        }
        assert existing[TaskId("runs")].started == started
        assert started.health == health
        ended = existing[TaskId("ends")].exit
        assert ended is not None
        assert (ended.exit_code, ended.reason) == (4, "")
        assert bench.network.live == {"runs", "waits"}
        await bench.engine.start(TaskId("waits"))
        await bench.engine.start(TaskId("runs"))
        assert docker.inspect("web.3.runs")["Id"] == docker_id

        # If the record is missing or unreadable, it is recovered from the container's label.
        await bench.engine.close()
        shutil.rmtree(bench.places.running)
        (bench.places.directory / "runs" / "container.json").write_text("{")
        (bench.places.directory / "ends" / "container.json").unlink()
        (bench.places.directory / "waits" / "container.json").unlink()
        (bench.places.directory / "waits" / "container.json").mkdir()
        states = {task.task_id: task.state for task in await bench.restart()}
        assert quarantine.count([bench.places.directory]) == 2
        assert states == {
            "runs": ExistingState.RUNNING,
            "ends": ExistingState.ENDED,
            "waits": ExistingState.RUNNING,
        }
        await bench.engine.stop(TaskId("runs"))
        assert (await bench.wait_for_exit("runs")).exit_code == 137

    on_bench(tmp_path, docker, body)


def test_interrupted_operations_are_redone(tmp_path: Path, docker: Dockerd) -> None:
    async def body(bench: Bench) -> None:
        await bench.engine.prepare(assignment("t1", *SLEEP, on_network=True), NODE)
        first = docker.inspect("web.3.t1")["Id"]
        await bench.engine.prepare(assignment("t1", "true", on_network=True), NODE)
        assert docker.inspect("web.3.t1")["Id"] != first
        assert len(bench.container_names()) == 1
        # The container started, but the agent died before recording it.
        record = bench.places.directory / "t1" / "container.json"
        before = record.read_text()
        await bench.engine.start(T1)
        await bench.engine.close()
        record.write_text(before)
        shutil.rmtree(bench.places.running, ignore_errors=True)
        await bench.restart()
        await bench.engine.start(T1)
        assert (await bench.wait_for_exit("t1")).exit_code == 0

        # The container was removed while the agent was down.
        await bench.engine.prepare(assignment("t2", *SLEEP), NODE)
        await bench.engine.close()
        docker.call("DELETE", "/containers/web.3.t2?force=1")
        existing = await bench.restart()
        assert [task.task_id for task in existing] == ["t1"]

    on_bench(tmp_path, docker, body)


@podman.needs_dockerd
def test_start_forgotten_by_dockerd_is_redone(tmp_path: Path, docker: Dockerd) -> None:
    """dockerd was killed after the container had started, but before recording it."""

    async def body(bench: Bench) -> None:
        await bench.engine.prepare(assignment("t1", *SLEEP), NODE)
        container = docker.inspect("web.3.t1")["Id"]
        file = docker.data / "containers" / container / "config.v2.json"
        before = file.read_text()
        docker.call("POST", f"/containers/{container}/start")
        lost = docker.inspect(container)["State"]["Pid"]
        docker.kill()
        file.write_text(before)
        docker.start()
        assert docker.inspect(container)["State"]["Status"] == "created"

        async with asyncio.timeout(30.0):
            while docker.inspect(container)["State"]["Status"] == "created":
                with contextlib.suppress(Retryable):
                    await bench.engine.start(T1)
        assert not is_alive(lost)
        assert is_alive(docker.inspect(container)["State"]["Pid"])

    on_bench(tmp_path, docker, body)


@podman.needs_dockerd
def test_interrupted_start_is_redone(tmp_path: Path, docker: Dockerd) -> None:
    """dockerd was killed while runc was creating the container, so runc's state is left behind."""

    async def body(bench: Bench) -> None:
        await bench.engine.prepare(assignment("t1", *SLEEP, on_network=True), NODE)
        container = docker.inspect("web.3.t1")["Id"]
        (docker.directory / "exec" / "runtime-runc" / "moby" / container).mkdir(parents=True)
        await bench.engine.start(T1)
        assert docker.inspect(container)["State"]["Running"]

    on_bench(tmp_path, docker, body)


@podman.needs_podman
def test_exit_missed_by_podman_is_detected(tmp_path: Path, docker: Dockerd) -> None:
    """The container's shim was killed as well."""

    async def body(bench: Bench) -> None:
        await bench.run("t1", *SLEEP, on_network=True)
        container = docker.inspect("web.3.t1")
        holders = [pid for pid, owner in docker.shims().items() if owner == container["Id"]]
        for pid in (*holders, container["State"]["Pid"]):
            os.kill(pid, signal.SIGKILL)
        await bench.engine.stop(T1)
        assert (await bench.wait_for_exit("t1")).exit_code == 137
        await bench.engine.remove(T1)
        assert bench.container_names() == []

    on_bench(tmp_path, docker, body)


@podman.needs_podman
def test_stale_podman_container_name_is_released(tmp_path: Path, docker: Dockerd) -> None:
    """Podman was killed while creating a container, so only the container's files exist."""

    async def body(bench: Bench) -> None:
        await bench.engine.prepare(assignment("t1", *SLEEP), NODE)
        container = docker.inspect("web.3.t1")["Id"]
        docker.kill()
        with contextlib.closing(sqlite3.connect(docker.data / "db.sql")) as database, database:
            for table in ("ContainerConfig", "ContainerState", "IDNamespace"):
                database.execute(f"DELETE FROM {table} WHERE ID = ?", (container,))
        docker.start()
        assert docker.containers() == []
        await bench.engine.prepare(assignment("t1", *SLEEP), NODE)
        assert docker.inspect("web.3.t1")["Id"] != container

    on_bench(tmp_path, docker, body)


def test_unmanaged_containers_are_left_alone(tmp_path: Path, docker: Dockerd) -> None:
    async def body(bench: Bench) -> None:
        labels = {"io.skep.node": "other", "com.docker.swarm.task.id": "t1"}
        foreign = {"Image": BUSYBOX, "Labels": labels}
        docker.call("POST", "/containers/create?name=web.3.t1", foreign)
        with pytest.raises(
            Rejected,
            match=r"container web.3.t1 already exists on this node and is not managed by Skep",
        ):
            await bench.engine.prepare(assignment("t1", *SLEEP), NODE)
        await bench.engine.stop(T1)
        await bench.engine.remove(T1)
        assert docker.inspect("web.3.t1")["Config"]["Labels"] == labels

    on_bench(tmp_path, docker, body)


def test_listing_skips_tasks_being_prepared(tmp_path: Path, docker: Dockerd) -> None:
    async def body(bench: Bench) -> None:
        await bench.engine.prepare(assignment("t1", *SLEEP), NODE)
        await bench.engine.close()
        (bench.places.directory / "t1" / "container.json").unlink()
        bench.recreate_engine()
        # The container exists, but is not recorded until preparation finishes.
        bench.engine._tasks.preparing[T1] = 0.0
        assert list(await bench.engine.existing()) == []

    on_bench(tmp_path, docker, body)


def test_canceled_preparation_leaks_nothing(
    tmp_path: Path, docker: Dockerd, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The task is stopped while its container is being recorded."""

    async def body(bench: Bench) -> None:
        write_started, resume = threading.Event(), threading.Event()
        write = ContainerFiles.write

        def slow_write(files: ContainerFiles, record: ContainerRecord) -> None:
            if record.container_id:
                write_started.set()
                assert resume.wait(DEADLINE_S)
            write(files, record)

        monkeypatch.setattr(ContainerFiles, "write", slow_write)
        task = assignment("t1", *SLEEP, on_network=True)
        preparing = asyncio.create_task(bench.engine.prepare(task, NODE))
        await eventually(write_started.is_set)
        container = docker.inspect("web.3.t1")["Id"]
        preparing.cancel()
        await asyncio.wait((preparing,))
        resume.set()
        await bench.engine.stop(T1)
        await bench.engine.remove(T1)
        assert bench.container_names() == []
        assert list(bench.places.links.glob(f"{container}*")) == []

    on_bench(tmp_path, docker, body)


def test_container_created_after_cancellation_is_removed(
    tmp_path: Path, docker: Dockerd, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An engine completes a request even if the client has stopped waiting for the response."""

    async def body(bench: Bench) -> None:
        requested, resume = asyncio.Event(), asyncio.Event()
        create = DockerApi.create

        async def delayed_create(api: DockerApi, name: str, body: dict[str, Any]) -> str:
            await resume.wait()
            return await create(api, name, body)

        async def shielded_create(api: DockerApi, name: str, body: dict[str, Any]) -> str:
            creations.append(asyncio.create_task(delayed_create(api, name, body)))
            requested.set()
            return await asyncio.shield(creations[-1])

        creations: list[asyncio.Task[str]] = []
        monkeypatch.setattr(DockerApi, "create", shielded_create)
        preparing = asyncio.create_task(bench.engine.prepare(assignment("t1", *SLEEP), NODE))
        await requested.wait()
        preparing.cancel()
        await asyncio.wait((preparing,))
        removing = asyncio.create_task(bench.engine.remove(T1))
        await asyncio.wait((removing,), timeout=ENOUGH_S)
        resume.set()
        await asyncio.wait(creations)
        await removing
        assert bench.container_names() == []

    on_bench(tmp_path, docker, body)


def test_a_failed_preparation_leaves_nothing_attached(tmp_path: Path, docker: Dockerd) -> None:
    async def body(bench: Bench) -> None:
        never = ContainerSpec(pull_policy=PullPolicy.NEVER)
        with pytest.raises(
            Rejected, match='image "nosuch:1" is not present on this node and the pull policy is'
        ):
            await bench.engine.prepare(
                assignment("t1", image="nosuch:1", on_network=True, container=never), NODE
            )
        await eventually(lambda: not bench.network.attached)

    on_bench(tmp_path, docker, body)


@pytest.mark.parametrize(
    ("command", "user", "said"),
    [
        (("/nosuch",), "", 'executable "/nosuch" not found in the image (exit code 127)'),
        (("/etc/passwd",), "", '"/etc/passwd" in the image is not executable (exit code 126)'),
        (SLEEP, "nobody-here", "user nobody-here not found in the image"),
    ],
)
def test_start_failure_reports_cause(
    tmp_path: Path, docker: Dockerd, command: tuple[str, ...], user: str, said: str
) -> None:
    async def body(bench: Bench) -> None:
        await bench.engine.prepare(assignment("t1", *command, user=user), NODE)
        with pytest.raises(Rejected) as caught:
            await bench.engine.start(T1)
        assert str(caught.value) == said
        await bench.engine.stop(T1)
        await bench.engine.remove(T1)
        assert bench.container_names() == []

    on_bench(tmp_path, docker, body)


@pytest.mark.parametrize(
    ("command", "target", "said"),
    [
        (("nosuch",), "/etc/f", 'executable "nosuch" not found in the image (exit code 127)'),
        (("/etc/passwd",), "/etc/f", '"/etc/passwd" in the image is not executable'),
        pytest.param(
            *(SLEEP, "/etc", " at /etc: one is a directory and the other is a file"),
            marks=pytest.mark.skipif(podman.IS_ENABLED, reason="Podman only reports this at start"),
        ),
        (SLEEP, "/new/folder/f", ""),
    ],
)
def test_waiting_task_reports_start_failure_during_preparation(
    tmp_path: Path, docker: Dockerd, command: tuple[str, ...], target: str, said: str
) -> None:
    """Otherwise the task that it replaces would be stopped needlessly."""
    (tmp_path / "file").touch()
    mount = Mount(kind=MountKind.BIND, source=str(tmp_path / "file"), target=target)

    async def body(bench: Bench) -> None:
        new = assignment("t1", *command, mounts=(mount,))
        waiting = replace(new, task=replace(new.task, desired_state=DesiredState.READY))
        if said:
            with pytest.raises(Rejected) as caught:
                await bench.engine.prepare(waiting, NODE)
            assert said in str(caught.value)
        else:
            await bench.engine.prepare(waiting, NODE)
            await bench.engine.start(T1)
        await bench.engine.stop(T1)
        await bench.engine.remove(T1)
        assert bench.container_names() == []

    on_bench(tmp_path, docker, body)


@pytest.mark.parametrize(
    ("container", "said"),
    [
        ({"devices": (Device(source="/dev/nosuch"),)}, "device /dev/nosuch not found"),
        ({"devices": (Device(source="acme.com/card=0"),)}, "not assigned any devices"),
        ({"sysctls": (("net.ipv4.nosuch", "1"),)}, "sysctl net/ipv4/nosuch is not supported"),
        ({"ulimits": (Ulimit(name="nofile", soft=1 << 40, hard=1 << 40),)}, "`ulimits` exceed"),
    ],
)
def test_unsupported_settings_are_rejected_before_start(
    tmp_path: Path, docker: Dockerd, container: dict[str, Any], said: str
) -> None:
    """This lets managers try another node without stopping the previous task."""

    async def body(bench: Bench) -> None:
        spec = ContainerSpec(network_mode="none", **container)
        with pytest.raises(Rejected, match=said):
            await bench.engine.prepare(assignment("t1", *SLEEP, container=spec), NODE)
        assert bench.container_names() == []

    on_bench(tmp_path, docker, body)


def test_supported_settings_are_checked_only_once(
    tmp_path: Path, docker: Dockerd, monkeypatch: pytest.MonkeyPatch
) -> None:
    created, create = list[str](), DockerApi.create

    async def recording_create(api: DockerApi, name: str, body: dict[str, Any]) -> str:
        # The container that reveals the engine's log settings has no other settings.
        if "Sysctls" in body["HostConfig"]:
            created.append(name)
        return await create(api, name, body)

    monkeypatch.setattr(DockerApi, "create", recording_create)
    container = ContainerSpec(
        sysctls=(("net.ipv4.ip_forward", "1"),), devices=(Device(source="/dev/null"),)
    )

    async def body(bench: Bench) -> None:
        tasks = [
            assignment(item, *SLEEP, container=container, on_network=True) for item in ("t1", "t2")
        ]
        await asyncio.gather(*(bench.engine.prepare(item, NODE) for item in tasks))
        await bench.engine.start(T1)
        assert sorted(bench.container_names()) == ["web.3.t1", "web.3.t2"]
        assert len([name for name in created if name.endswith(PREFLIGHT_SUFFIX)]) == 1

    on_bench(tmp_path, docker, body)


def test_configs_and_secrets_are_files(tmp_path: Path, docker: Dockerd) -> None:
    async def body(bench: Bench) -> None:
        line = "stat -c '%n %a %u %g' /conf /etc/key; cat /conf /run/secrets/pw /etc/key; "
        line += "(echo no >/conf) 2>&1; sleep 1000"
        task = assignment(
            *("t1", "sh", "-c", line),
            configs=(FileReference(name="conf", id="conf", mode=0o640, uid="7", gid="8"),),
            secrets=(
                FileReference(name="pw", id="pw"),
                FileReference(name="key", id="key", target="/etc/key", mode=0o400),
            ),
        )
        bench.provide_file("conf", b"one\n")
        with pytest.raises(Retryable, match="secret pw has not been received yet"):
            await bench.engine.prepare(task, NODE)
        bench.provide_file("pw", b"two\n", FileKind.SECRET)
        bench.provide_file("key", b"three\n", FileKind.SECRET)
        await bench.engine.prepare(task, NODE)
        await bench.engine.start(T1)
        output = await bench.wait_for_output("t1", "Read-only file system")
        assert output.startswith("/conf 640 7 8\n/etc/key 400 0 0\none\ntwo\nthree\n")
        ensure_tmpfs(bench.places.secrets)
        secrets = sorted((bench.places.secrets / "t1").iterdir())
        assert [path.read_bytes() for path in secrets] == [b"two\n", b"three\n"]
        mounts = Path("/proc/mounts").read_text()
        assert f" {bench.places.secrets} tmpfs " in mounts
        await bench.engine.stop(T1)
        assert not (bench.places.secrets / "t1").exists()

    on_bench(tmp_path, docker, body)


def test_cleanup_of_failed_attempt_does_not_affect_retry(tmp_path: Path, docker: Dockerd) -> None:
    async def body(bench: Bench) -> None:
        secrets = (FileReference(name="pw", id="pw"),)
        task = assignment("t1", "sleep", "1000", secrets=secrets, on_network=True)
        with pytest.raises(Retryable, match="has not been received yet"):
            await bench.engine.prepare(task, NODE)
        bench.provide_file("pw", b"two", FileKind.SECRET)
        await bench.engine.prepare(task, NODE)
        assert bench.network.attached == {"t1"}
        await bench.engine.start(T1)

    on_bench(tmp_path, docker, body)


@pytest.mark.usefixtures("docker")
def test_concurrent_first_tasks_share_one_tmpfs(tmp_path: Path) -> None:
    for attempt in range(20):
        folder, begins = tmp_path / str(attempt), threading.Barrier(8)

        def hold(folder: Path = folder, begins: threading.Barrier = begins) -> None:
            begins.wait()
            ensure_tmpfs(folder)

        with ThreadPoolExecutor(8) as threads:
            holds = [threads.submit(hold) for _ in range(8)]
        count = Path("/proc/mounts").read_text().count(f" {folder} tmpfs ")
        for _ in range(count):
            unmount_tmpfs(folder)
        assert [future.exception() for future in holds] == [None] * 8
        assert count == 1


def test_volumes_are_created_and_retained(tmp_path: Path, docker: Dockerd) -> None:
    async def body(bench: Bench) -> None:
        mounts = (
            Mount(kind=MountKind.VOLUME, source="data-{{.Task.Slot}}", target="/data"),
            Mount(kind=MountKind.VOLUME, target="/scratch"),
            Mount(kind=MountKind.TMPFS, target="/mem", size_bytes=1 << 20),
            Mount(
                kind=MountKind.BIND,
                source=str(tmp_path / "made"),
                target="/made",
                creates_host_path=True,
            ),
        )
        line = "echo x >>/data/f; cat /data/f; touch /made/file; mount | grep -c ' /mem '"
        for task_id in ("t1", "t2"):
            await bench.run(task_id, "sh", "-c", line, mounts=mounts)
            assert (await bench.wait_for_exit(task_id)).exit_code == 0
            await bench.engine.remove(TaskId(task_id)) if task_id == "t1" else None
        assert bench.output("t2") == "x\nx\n1\n"
        await bench.engine.remove(TaskId("t2"))
        assert [volume["Name"] for volume in docker.get("/volumes")["Volumes"]] == ["data-3"]
        assert (tmp_path / "made" / "file").exists()

    on_bench(tmp_path, docker, body)


def _files_with_data() -> bytes:
    """Return busybox's files plus /data, which is owned by 7:8 and contains one file.

    This avoids a RUN instruction, for which Podman requires a limit of 1048576 open files. That is
    more than root may set in some containers.
    """
    directory, file = tarfile.TarInfo("data"), tarfile.TarInfo("data/f")
    directory.type, directory.mode, directory.uid, directory.gid = tarfile.DIRTYPE, 0o750, 7, 8
    file.size = 2
    out = io.BytesIO(busybox_files())
    with tarfile.open(fileobj=out, mode="a") as tar:
        tar.addfile(directory)
        tar.addfile(file, io.BytesIO(b"x\n"))
    return out.getvalue()


def test_shared_volume_is_initialized_like_local_volume(tmp_path: Path, docker: Dockerd) -> None:
    """It gets the image's files and owner.

    Symlinks cannot redirect it, but work inside it. No container is prepared while its storage is
    missing.
    """

    async def body(bench: Bench) -> None:
        image = "skep-test/content:1"
        docker.make_image(image, _files_with_data(), "ENV PATH=/bin")
        (tmp_path / "volumes").mkdir()
        mounts = (Mount(kind=MountKind.VOLUME, source="data", target="/data", driver="shared"),)
        line = "cat /data/f; stat -c %u:%g:%a /data; echo y >/data/f"
        for task_id in ("t1", "t2"):
            await bench.run(task_id, "sh", "-c", line, mounts=mounts, image=image)
            assert (await bench.wait_for_exit(task_id)).exit_code == 0, bench.output(task_id)
        assert [bench.output(name) for name in ("t1", "t2")] == ["x\n7:8:750\n", "y\n7:8:750\n"]
        assert (tmp_path / "volumes/data/f").read_text() == "y\n"

        # Podman keeps the storage mounted briefly after containers exit.
        for task_id in ("t1", "t2"):
            await bench.engine.remove(TaskId(task_id))
        data, host = tmp_path / "volumes/data", tmp_path / "host"
        (data / "link").symlink_to("f")
        host.mkdir()
        (host / "link").write_text("canary\n")
        reader = assignment("t3", "cat", "/data/link", mounts=mounts, image=image)
        await bench.engine.prepare(reader, NODE)
        data.rename(tmp_path / "volumes/moved")
        data.symlink_to(host)
        await bench.engine.start(TaskId("t3"))
        await bench.wait_for_exit("t3")
        assert bench.output("t3") == "y\n"
        await bench.engine.remove(TaskId("t3"))

        sleeper = assignment("t4", *SLEEP, mounts=mounts, image=image)
        with pytest.raises(Retryable, match="it has been replaced by a symlink or file"):
            await bench.engine.prepare(sleeper, NODE)
        (tmp_path / "volumes").rename(tmp_path / "away")
        with pytest.raises(Retryable, match="No such file or directory"):
            await bench.engine.prepare(sleeper, NODE)

    on_bench(tmp_path, docker, body)


def test_mounts_match_the_spec(tmp_path: Path, docker: Dockerd) -> None:
    """Engines that implement the Docker API may ignore unknown fields."""

    async def body(bench: Bench) -> None:
        options = pairs({"type": "tmpfs", "device": "tmpfs", "o": "size=1m"})
        mounts = (
            Mount(
                kind=MountKind.VOLUME,
                source="small",
                target="/small",
                driver_options=options,
                labels=(("owner", "web"),),
            ),
            Mount(kind=MountKind.VOLUME, source="empty", target="/tmp", is_no_copy=True),
            Mount(kind=MountKind.TMPFS, target="/mem", size_bytes=1 << 20),
        )
        line = "mount | grep ' /small ' | cut -d' ' -f5; stat -c %a /mem; echo x >/mem/f"
        await bench.run("t1", "sh", "-c", line, mounts=mounts, user="nobody")
        assert (await bench.wait_for_exit("t1")).exit_code == 0, bench.output("t1")
        assert bench.output("t1") == "tmpfs\n1777\n"
        assert docker.get("/volumes/small")["Labels"] == {"owner": "web"}

        missing = Mount(kind=MountKind.BIND, source=str(tmp_path / "nosuch"), target="/x")
        with pytest.raises(Rejected, match=r"bind source \S+/nosuch does not exist on this node"):
            await bench.engine.prepare(assignment("t2", *SLEEP, mounts=(missing,)), NODE)
        assert not (tmp_path / "nosuch").exists()

    on_bench(tmp_path, docker, body)


def test_health_check_runs_inside_container(tmp_path: Path, docker: Dockerd) -> None:
    async def body(bench: Bench) -> None:
        await bench.run("t1", *SLEEP, env=(("A", "1"),), user="nobody")

        async def probe(*test: str, timeout_s: float = 10.0) -> str | None:
            check = HealthCheck(test=test, timeout_ns=int(timeout_s * SECOND_NS))
            return await bench.engine.probe(T1, check)

        assert await probe("CMD-SHELL", 'test "$A" = 1 && test "$(id -un)" = nobody') is None
        assert await probe("CMD", "sh", "-c", "echo sick >&2; exit 1") == "sick"
        assert await probe("CMD", "false") == "exit code 1"
        missing = await probe("CMD", "nosuch")
        assert "nosuch" in str(missing)
        assert docker.kind.is_podman or isinstance(missing, NotExecutable)
        line = "echo waiting; exec sleep 4321"
        # On a busy machine, Docker may need longer to start the command.
        for timeout_s in (0.3, 3.0, 30.0):
            result = await probe("CMD-SHELL", line, timeout_s=timeout_s)
            if result != f"timed out after {timeout_s:g} s":
                break
        assert result == f"timed out after {timeout_s:g} s: waiting"
        await eventually(lambda: "4321" not in str(docker.get("/containers/web.3.t1/top")))
        await bench.engine.stop(T1)
        assert await probe("CMD", "true") == "the task is not running"

    on_bench(tmp_path, docker, body)


@pytest.mark.parametrize(("runtime", "uid"), [("", ROUTER_UID), ("runc", 0)])
def test_router_binds_a_privileged_port_with_one_capability(
    tmp_path: Path, docker: Dockerd, runtime: str, uid: int
) -> None:
    if runtime and podman.IS_ENABLED:
        pytest.skip("Podman does not support `runtime`")

    async def body(bench: Bench) -> None:
        container = ContainerSpec(network_mode="host", runtime=runtime)
        task = assignment("t1", "httpd", "-f", "-p", "127.0.0.78:81", container=container)
        task = replace(task, spec=replace(task.spec, labels=((ingress.ROUTER, "true"),)))
        await bench.engine.prepare(task, NODE)
        pid = (await bench.engine.start(T1)).pid
        while failure := await bench.engine.probe(T1, HealthCheck(test=("TCP", "81"))):
            assert "not listening" in failure
            await asyncio.sleep(0.01)
        assert pid is not None
        assert read_privileges(pid) == Privileges.confined(uid, "NET_BIND_SERVICE")

    on_bench(tmp_path, docker, body)


@pytest.mark.parametrize("network", ["skep", "host"])
def test_container_is_watched_until_it_listens_and_until_it_stops(
    tmp_path: Path, docker: Dockerd, monkeypatch: pytest.MonkeyPatch, network: str
) -> None:
    monkeypatch.setattr(port_watcher, "SWEEP_PERIOD_S", 0.01)
    monkeypatch.setattr(port_watcher, "RELOAD_S", 0.01)

    async def body(bench: Bench) -> None:
        (port,) = find_free_ports(1, "0.0.0.0")
        wait = "until test -e /{}; do sleep 0.01; done"
        script = (
            f"{wait.format('go')}; httpd -f -p {port} & {wait.format('stop')}; kill $!; sleep 99"
        )
        container = ContainerSpec(network_mode="" if network == "skep" else network)
        task = assignment(
            "t1", "sh", "-c", script, container=container, on_network=network == "skep"
        )
        await bench.engine.prepare(task, NODE)
        root = Path(f"/proc/{(await bench.engine.start(T1)).pid}/root")
        watch = PortWatch(ports=(port,), address="")
        assert not (await bench.engine.watch_ports(T1, watch)).open_ports
        (root / "go").touch()
        opening = replace(watch, open_ports=(), timeout_s=60.0)
        assert (await bench.engine.watch_ports(T1, opening)).open_ports == (port,)
        (root / "stop").touch()
        closing = replace(watch, open_ports=(port,))
        assert not (await bench.engine.watch_ports(T1, closing)).open_ports

    on_bench(tmp_path, docker, body)


@pytest.mark.parametrize("network", ["skep", "none", "host"])
def test_builtin_probe_reaches_only_the_container(
    tmp_path: Path, docker: Dockerd, network: str
) -> None:
    async def body(bench: Bench) -> None:
        port = foreign.getsockname()[1]
        address = "127.0.0.77" if network == "host" else "127.0.0.1"
        check = HealthCheck(test=("HTTP", f"{port}/etc/hostname"))
        container = ContainerSpec(network_mode="" if network == "skep" else network)
        script = f"until test -e /go; do sleep 0.01; done; httpd -f -h / -p {address}:{port}"
        task = assignment(
            "t1",
            "sh",
            "-c",
            script,
            health=check,
            container=container,
            on_network=network == "skep",
        )
        await bench.engine.prepare(task, NODE)
        if network == "skep":
            run_in(Path(f"/run/netns/{bench.network.prefix}-t1"), _run, "ip link set lo up")
        started = await bench.engine.start(T1)
        assert docker.inspect("web.3.t1")["Config"]["Healthcheck"]["Test"] == ["NONE"]
        assert await bench.engine.probe(T1, check) == f"the task is not listening on port {port}"
        Path(f"/proc/{started.pid}/root/go").touch()
        while await bench.engine.probe(T1, HealthCheck(test=("TCP", str(port)))):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        assert await bench.engine.probe(T1, check) is None
        missing = await bench.engine.probe(T1, HealthCheck(test=("HTTP", f"{port}/nosuch")))
        assert str(missing).startswith("HTTP status 404")
        with pytest.raises(BlockingIOError):
            foreign.accept()

    with socket.create_server(("127.0.0.1", 0)) as foreign:
        foreign.setblocking(False)
        on_bench(tmp_path, docker, body)


def test_check_that_cannot_fork_has_no_result(tmp_path: Path, docker: Dockerd) -> None:
    async def body(bench: Bench) -> None:
        await bench.run("t1", *SLEEP, limits=Resources(pids=20))
        pid = docker.inspect("web.3.t1")["State"]["Pid"]
        groups = dict(
            line.split(":", 2)[1:] for line in Path(f"/proc/{pid}/cgroup").read_text().split()
        )
        group = f"/pids{groups['pids']}" if "pids" in groups else groups[""]
        Path(f"/sys/fs/cgroup{group}/pids.max").write_text("1")
        with pytest.raises(Retryable):
            await bench.engine.probe(T1, HealthCheck(test=("CMD-SHELL", "/bin/true; /bin/true")))

    on_bench(tmp_path, docker, body)


def test_timed_out_health_check_leaves_no_processes(tmp_path: Path, docker: Dockerd) -> None:
    async def body(bench: Bench) -> None:
        # `sleep` never reaps orphans, so a child that outlives its parent would become a zombie.
        await bench.run("t1", *SLEEP)

        async def leftovers(script: str, list_processes: str) -> str | None:
            for timeout_s in (0.5, 5.0, 30.0):
                hanging = HealthCheck(
                    test=("CMD-SHELL", f"echo started; {script}"),
                    timeout_ns=int(timeout_s * SECOND_NS),
                )
                # On a busy machine, Docker may need longer to start the command.
                if str(await bench.engine.probe(T1, hanging)).endswith("started"):
                    break
            listing = HealthCheck(test=("CMD-SHELL", f"! {list_processes}"))
            return await bench.engine.probe(T1, listing)

        nested = "sh -c 'sleep 4321; true' | cat; true"
        assert await leftovers(nested, "ps -o stat,args | grep -E '^Z|432[1]'") is None
        escaping = "(sleep 4321 &); setsid sleep 4321 & while true; do sleep 4321; done"
        assert await leftovers(escaping, "ps -o stat,args | grep '^[^Z].*432[1]'") is None
        assert docker.inspect("web.3.t1")["State"]["Running"]

    on_bench(tmp_path, docker, body)


def test_default_log_driver_of_the_engine_is_used(tmp_path: Path, mortal_docker: Dockerd) -> None:
    if mortal_docker.kind.is_podman:
        pytest.skip("the default log driver of Podman is not used")

    async def body(bench: Bench) -> None:
        limited = ContainerSpec(network_mode="none", log_options=(("max-size", "1m"),))
        await bench.run("t1", "echo", "hello", container=limited)
        assert b"hello" in await asyncio.to_thread(syslog.recv, 4096)
        await bench.wait_for_exit("t1")
        log = await bench.engine.logs(T1, LogQuery())
        assert [line.text for line in (await log.read()).lines] == [b"hello"]
        log.close()
        assert bench.container_names() == ["web.3.t1"]

    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as syslog:
        address = mortal_docker.directory / "syslog"
        syslog.bind(str(address))
        syslog.settimeout(DEADLINE_S)
        settings = json.loads(mortal_docker.config.read_text())
        settings["log-driver"] = "syslog"
        settings["log-opts"] = {"syslog-address": f"unixgram://{address}"}
        mortal_docker.kill(signal.SIGTERM)
        mortal_docker.config.write_text(json.dumps(settings))
        mortal_docker.start()
        on_bench(tmp_path, mortal_docker, body)


def test_image_health_check_is_reported(tmp_path: Path, docker: Dockerd) -> None:
    async def body(bench: Bench) -> None:
        image = "skep-test/healthy:1"
        check = 'HEALTHCHECK --interval=7s --retries=9 CMD ["true"]'
        docker.build_image(image, f"FROM {BUSYBOX}", check, 'CMD ["sleep", "1000"]')
        health = HealthCheck(interval_ns=2 * SECOND_NS, unset=("timeout_ns", "retries"))
        await bench.engine.prepare(assignment("t1", image=image, health=health), NODE)
        started = await bench.engine.start(T1)
        assert started.health == HealthCheck(
            test=("CMD", "true"), interval_ns=2 * SECOND_NS, retries=9
        )
        assert "Health" not in docker.inspect("web.3.t1")["State"]
        assert await bench.engine.probe(T1, started.health) is None

    on_bench(tmp_path, docker, body)


def test_tasks_survive_dockerd_restarts(tmp_path: Path, docker: Dockerd) -> None:
    async def body(bench: Bench) -> None:
        await bench.run("t1", *SLEEP)
        await bench.run("t2", "sh", "-c", "while test ! -e /stop; do sleep 0.01; done; exit 5")
        pid = docker.inspect("web.3.t2")["State"]["Pid"]
        docker.kill(signal.SIGKILL)
        with pytest.raises(Retryable, match="cannot connect to the Docker engine at unix:"):
            await bench.engine.probe(T1, HealthCheck(test=("CMD", "true")))
        with pytest.raises(Retryable, match="cannot connect to the Docker engine at unix:"):
            await bench.engine.prepare(assignment("t3", *SLEEP), NODE)
        Path(f"/proc/{pid}/root/stop").touch()
        await eventually(lambda: not Path(f"/proc/{pid}").exists())
        docker.start()
        exit_ = await bench.wait_for_final_exit("t2")
        assert exit_.exit_code == 5
        await eventually(lambda: bench.engine.watch.unavailable_since is None)
        assert await bench.engine.probe(T1, HealthCheck(test=("CMD", "true"))) is None
        await bench.engine.stop(T1)
        await bench.wait_for_exit("t1")

        # The agent starts while dockerd is down.
        await bench.run("t4", *SLEEP)
        docker.kill(signal.SIGKILL)
        existing = {task.task_id: task.state for task in await bench.restart()}
        assert existing[TaskId("t4")] is ExistingState.RUNNING
        docker.start()
        docker.call("DELETE", "/containers/web.3.t4?force=1")
        assert (await bench.wait_for_final_exit("t4")).exit_code == 137

    on_bench(tmp_path, docker, body)


@podman.needs_dockerd
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_containers_stopped_with_dockerd_report_cause(
    tmp_path: Path, mortal_docker: Dockerd, number: signal.Signals
) -> None:
    async def body(bench: Bench) -> None:
        line = "trap 'exit 0' TERM; echo up; while :; do sleep 0.01; done"
        await bench.run("t1", "sh", "-c", line)
        await bench.wait_for_output("t1", "up")
        mortal_docker.kill(number)
        if number is signal.SIGTERM:
            # dockerd may never return, so the task must be reported as exited now.
            await bench.wait_for_exit("t1")
        mortal_docker.start()
        exit_ = await bench.wait_for_final_exit("t1")
        assert exit_.exit_code == 137 or exit_.is_interrupted
        assert "without live-restore" in exit_.reason

    on_bench(tmp_path, mortal_docker, body)


def test_relay_plane_rejects_container_networks(tmp_path: Path, docker: Dockerd) -> None:
    async def body(bench: Bench) -> None:
        with pytest.raises(Rejected, match="require the kernel data plane"):
            await bench.engine.prepare(assignment("t1", *SLEEP, on_network=True), NODE)
        await eventually(lambda: not bench.network.attached)

    on_bench(tmp_path, docker, body, plane="relay")
