"""What keeps a deployer's process from becoming root."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from skep.domain.base import TaskId, replace
from skep.domain.messages.session import Assignment
from skep.domain.spec.hooks import Hook
from skep.domain.spec.service import HealthCheck
from skep.errors import Rejected
from skep.worker.engine.process.adapters import host
from skep.worker.engine.process.adapters.prepare import TaskDefaults
from skep.worker.engine.protocol import HookRun
from skep.worker.storage.adapters.storage import Storage
from skep.worker.storage.core.driver import DriverPlaces
from tests.unit.worker.engine.process.adapters.test_volumes import with_volume
from tests.unit.worker.engine.process.adapters.workbench import NODE, Bench, assignment, on_bench

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(os.geteuid() != 0, reason="mounting needs root"),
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
    return replace(task, is_confined=True)


@pytest.mark.parametrize(
    ("is_confined", "has_containers", "sockets"),
    [(True, True, FILTERED), (True, False, ALL), (False, True, ALL)],
)
def test_no_program_of_a_deployer_has_unix_sockets_next_to_containers(
    tmp_path: Path, is_confined: bool, has_containers: bool, sockets: str
) -> None:
    async def body(bench: Bench) -> None:
        ending = replace(assignment("t2", *PROBE), is_confined=is_confined)
        running = replace(assignment(TASK, "sleep", "1000"), is_confined=is_confined)
        for task in (ending, running):
            await bench.engine.prepare(task, NODE)
            await bench.engine.start(task.task.id)
        await bench.engine.wait(ending.task.id)
        assert bench.output("t2").strip() == sockets

        await bench.restart()
        assert await bench.engine.probe(TASK, HealthCheck(test=("CMD", *PROBE))) == sockets
        hook = HookRun(name="pre_stop.0", hook=Hook(command=PROBE), is_confined=True)
        if is_confined:
            await bench.engine.check_confined_program(TASK)
            assert (await bench.engine.run_hook(TASK, hook)).endswith(f": {sockets}")
            return
        with pytest.raises(Rejected, match="only admins may run commands in it"):
            await bench.engine.check_confined_program(TASK)
        with pytest.raises(Rejected, match="only admins may run commands in it"):
            await bench.engine.run_hook(TASK, hook)
        await bench.engine.check_confined_program(TaskId("container"))

    on_bench(tmp_path / "tasks", body, TaskDefaults("nobody", has_containers=has_containers))


def test_a_deployers_volume_is_where_only_root_writes_and_root_reads_nothing(
    tmp_path: Path, open_folder: Path, srv: Path
) -> None:
    (srv / "sticky/roots").mkdir(parents=True)
    (srv / "sticky").chmod(0o1777)

    async def body(bench: Bench) -> None:
        task = assignment(TASK, "true")
        for target, why in (
            (Path("/var/cache"), "outside /srv, /mnt and /data"),
            (Path("/srv/../var/cache"), "outside /srv, /mnt and /data"),
            (open_folder / "new", "outside /srv, /mnt and /data"),
            (srv / "sticky/roots", "writable by other users"),
            (srv / "sticky/roots/below", "writable by other users"),
        ):
            mounting = with_volume(task, target, driver="local")
            with pytest.raises(Rejected, match=why):
                await bench.engine.prepare(confined(mounting), NODE)
            await bench.engine.prepare(mounting, NODE)
        await bench.engine.prepare(confined(with_volume(task, srv / "a/b", driver="local")), NODE)
        await bench.engine.start(TASK)
        assert (await bench.engine.wait(TASK)).exit_code == 0

    storage = Storage(DriverPlaces(str(tmp_path)))
    on_bench(tmp_path / "tasks", body, TaskDefaults("nobody", storage, has_containers=True))


def test_a_deployers_volume_is_not_below_a_network_file_system(tmp_path: Path) -> None:
    table = tmp_path / "mountinfo"
    table.write_text("40 1 0:50 / /mnt/my\\040nas rw shared:1 - nfs4 nas:/export rw\n")
    with pytest.raises(Rejected, match="/mnt/my nas is a network file system"):
        host.check_confined_target("/mnt/my nas/a/b", None, table)
    host.check_confined_target("/mnt/other", None, table)


@pytest.mark.parametrize("replacement", ["link", "directory"])
def test_a_replaced_mount_point_is_not_used(
    tmp_path: Path, open_folder: Path, srv: Path, replacement: str
) -> None:
    async def body(bench: Bench) -> None:
        target, check = open_folder / "target", HealthCheck(test=("CMD", "true"))
        task = with_volume(assignment(TASK, "sleep", "1000"), target, driver="local")
        await bench.engine.prepare(task, NODE)
        await bench.engine.start(TASK)
        await bench.run(TASK, "sleep", "1000")  # Only waits, since the task has started.
        assert await bench.engine.probe(TASK, check) is None
        target.rmdir()
        if replacement == "link":
            target.symlink_to(srv)
        else:
            target.mkdir()
            os.chown(target, 65534, 65534)
        assert "was removed or replaced" in str(await bench.engine.probe(TASK, check))

    on_bench(tmp_path / "tasks", body, TaskDefaults("nobody", Storage(DriverPlaces(str(tmp_path)))))
