"""Tests for the confinement that prevents a deployer's processes from gaining root."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from skep.domain.base import TaskId, replace
from skep.domain.messages.session import Assignment
from skep.domain.principal import CLUSTER_PRINCIPAL, Principal
from skep.domain.spec.hooks import Hook
from skep.domain.spec.service import HealthCheck
from skep.errors import Rejected
from skep.worker.engine.process.adapters import host
from skep.worker.engine.process.adapters.prepare import TaskDefaults
from skep.worker.engine.protocol import HookRun
from skep.worker.storage.adapters.storage import Storage
from skep.worker.storage.core.driver import DriverPlaces
from tests.support.principals import DEPLOYER_PRINCIPAL
from tests.unit.worker.engine.process.adapters.harness import (
    NODE,
    Harness,
    assignment,
    run_with_harness,
    with_volume,
)

pytestmark = [
    pytest.mark.process,
    pytest.mark.host("root"),
]

TASK = TaskId("t1")
LIST_SOCKETS = """
from _socket import *
for name, create, arguments in (
    ("unix", socket, (AF_UNIX, SOCK_STREAM)),
    ("datagram-pair", socketpair, (AF_UNIX, SOCK_DGRAM)),
    ("raw-pair", socketpair, (AF_UNIX, SOCK_RAW)),
    ("pair", socketpair, (AF_UNIX, SOCK_STREAM)),
    ("tcp", socket, (AF_INET, SOCK_STREAM)),
):
    try:
        create(*arguments)
        print(name, end=" ")
    except OSError:
        pass
raise SystemExit(1)
"""
PROBE = ("/usr/bin/python3", "-IS", "-c", LIST_SOCKETS)
ALL, FILTERED = "unix datagram-pair raw-pair pair tcp", "pair tcp"


@pytest.fixture
def srv() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(dir="/srv") as directory:
        Path(directory).chmod(0o755)
        yield Path(directory)


def confined(task: Assignment) -> Assignment:
    return replace(task, principal=DEPLOYER_PRINCIPAL)


@pytest.mark.parametrize(
    ("principal", "has_containers", "sockets"),
    [
        (DEPLOYER_PRINCIPAL, True, FILTERED),
        (DEPLOYER_PRINCIPAL, False, ALL),
        (CLUSTER_PRINCIPAL, True, ALL),
    ],
)
def test_deployer_processes_cannot_use_unix_sockets_on_node_with_containers(
    tmp_path: Path, principal: Principal, has_containers: bool, sockets: str
) -> None:
    async def body(harness: Harness) -> None:
        short_lived = replace(assignment("t2", *PROBE), principal=principal)
        running = replace(assignment(TASK, "sleep", "1000"), principal=principal)
        for task in (short_lived, running):
            await harness.engine.prepare(task, NODE)
            await harness.engine.start(task.task.id)
        await harness.engine.wait(short_lived.task.id)
        assert harness.output("t2").strip() == sockets

        await harness.restart()
        assert await harness.engine.probe(TASK, HealthCheck(test=("CMD", *PROBE))) == sockets
        hook = HookRun(name="pre_stop.0", hook=Hook(command=PROBE))
        if not principal.is_admin:
            await harness.engine.check_confined_program(TASK)
            assert (await harness.engine.run_hook(TASK, hook)).endswith(f": {sockets}")
            return
        with pytest.raises(Rejected, match="only admins may run commands in it"):
            await harness.engine.check_confined_program(TASK)
        await harness.engine.check_confined_program(TaskId("container"))

    run_with_harness(
        tmp_path / "tasks", body, TaskDefaults("nobody", has_containers=has_containers)
    )


def test_deployer_volume_target_must_be_root_only_and_under_data_directory(
    tmp_path: Path, world_writable_dir: Path, srv: Path
) -> None:
    (srv / "sticky/roots").mkdir(parents=True)
    (srv / "sticky").chmod(0o1777)

    async def body(harness: Harness) -> None:
        task = assignment(TASK, "true")
        for target, reason in (
            (Path("/var/cache"), "outside /srv, /mnt and /data"),
            (Path("/srv/../var/cache"), "outside /srv, /mnt and /data"),
            (world_writable_dir / "new", "outside /srv, /mnt and /data"),
            (srv / "sticky/roots", "writable by other users"),
            (srv / "sticky/roots/below", "writable by other users"),
        ):
            with_mount = with_volume(task, target, driver="local")
            with pytest.raises(Rejected, match=reason):
                await harness.engine.prepare(confined(with_mount), NODE)
            await harness.engine.prepare(with_mount, NODE)
        await harness.engine.prepare(confined(with_volume(task, srv / "a/b", driver="local")), NODE)
        await harness.engine.start(TASK)
        assert (await harness.engine.wait(TASK)).exit_code == 0

    storage = Storage(DriverPlaces(str(tmp_path)))
    run_with_harness(tmp_path / "tasks", body, TaskDefaults("nobody", storage, has_containers=True))


def test_deployer_volume_target_must_not_be_on_network_file_system(tmp_path: Path) -> None:
    mountinfo = tmp_path / "mountinfo"
    mountinfo.write_text("40 1 0:50 / /mnt/my\\040nas rw shared:1 - nfs4 nas:/export rw\n")
    with pytest.raises(Rejected, match="/mnt/my nas is a network file system"):
        host.check_confined_target("/mnt/my nas/a/b", None, mountinfo)
    host.check_confined_target("/mnt/other", None, mountinfo)


@pytest.mark.parametrize("replacement", ["link", "directory"])
def test_a_replaced_mount_point_is_not_used(
    tmp_path: Path, world_writable_dir: Path, srv: Path, replacement: str
) -> None:
    async def body(harness: Harness) -> None:
        target, check = world_writable_dir / "target", HealthCheck(test=("CMD", "true"))
        task = with_volume(assignment(TASK, "sleep", "1000"), target, driver="local")
        await harness.engine.prepare(task, NODE)
        await harness.engine.start(TASK)
        await harness.run(
            TASK, "sleep", "1000"
        )  # The task has already started, so this only waits.
        assert await harness.engine.probe(TASK, check) is None
        target.rmdir()
        if replacement == "link":
            target.symlink_to(srv)
        else:
            target.mkdir()
            os.chown(target, 65534, 65534)
        assert "was removed or replaced" in str(await harness.engine.probe(TASK, check))

    run_with_harness(
        tmp_path / "tasks", body, TaskDefaults("nobody", Storage(DriverPlaces(str(tmp_path))))
    )
