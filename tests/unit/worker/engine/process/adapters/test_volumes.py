"""Volumes of plain processes, which are mounted for them alone."""

from __future__ import annotations

import asyncio
import os
import subprocess
import threading
from pathlib import Path
from typing import NoReturn

import pytest

from skep.domain.base import TaskId, replace
from skep.domain.messages.session import Assignment
from skep.domain.rows.objects import TASK_UIDS
from skep.domain.spec.service import HealthCheck
from skep.domain.spec.storage import Mount, MountKind
from skep.errors import Rejected
from skep.worker.engine.process.adapters import host, impersonate, users
from skep.worker.engine.process.adapters.engine import THREADS, ProcessEngine
from skep.worker.engine.process.adapters.prepare import TaskDefaults
from skep.worker.engine.process.core.launch import Tools, _mounting
from skep.worker.engine.process.core.records import TaskMount, UserIds
from skep.worker.storage.adapters.storage import Storage
from skep.worker.storage.core.driver import DriverPlaces
from tests.unit.worker.engine.process.adapters.workbench import (
    GROUP,
    NODE,
    Bench,
    assignment,
    eventually,
    new_env,
    on_bench,
)

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(os.geteuid() != 0, reason="mounting needs root"),
]


def with_volume(of: Assignment, target: Path, **changes: object) -> Assignment:
    mount = Mount(kind=MountKind.VOLUME, source="data", target=str(target), driver="shared")
    run = replace(of.spec.task.run, mounts=(replace(mount, **changes),))
    return replace(of, spec=replace(of.spec, task=replace(of.spec.task, run=run)))


def test_a_process_has_its_volume_and_others_see_an_empty_folder(
    tmp_path: Path, open_folder: Path
) -> None:
    async def body(bench: Bench) -> None:
        (tmp_path / "volumes").mkdir()
        storage = Storage(DriverPlaces(str(tmp_path), str(tmp_path)))
        await bench.engine.close()
        defaults = TaskDefaults("nobody", storage)
        bench.engine = ProcessEngine(bench.root, new_env(), GROUP, None, defaults)
        seen = open_folder / "seen"
        # A relative path: the working folder is the volume's, not the one underneath.
        script = "echo $PWD; stat -c %U .; echo x >>file; cat file; mount | grep -c nosuid,nodev"
        for task_id in ("t1", "t2"):
            task = assignment(task_id, "sh", "-c", script, working_dir=str(seen))
            await bench.engine.prepare(with_volume(task, seen), NODE)
            await bench.engine.start(TaskId(task_id))
            assert (await bench.engine.wait(TaskId(task_id))).exit_code == 0
        lines = bench.output("t2").splitlines()
        assert lines[:4] == [str(seen), "nobody", "x", "x"]
        assert list(seen.iterdir()) == []
        assert (tmp_path / "volumes/data/file").read_text() == "x\nx\n"

        task = with_volume(
            assignment("t3", "touch", "y", working_dir=str(seen)), seen, is_read_only=True
        )
        await bench.engine.prepare(task, NODE)
        await bench.engine.start(TaskId("t3"))
        assert (await bench.engine.wait(TaskId("t3"))).exit_code == 1
        assert "Read-only file system" in bench.output("t3", "stderr")

        # The storage is gone between the preparation and the start.
        await bench.engine.prepare(
            with_volume(assignment("t4", "touch", "y", working_dir=str(seen)), seen), NODE
        )
        (tmp_path / "volumes").rename(tmp_path / "away")
        await bench.engine.start(TaskId("t4"))
        assert (await bench.engine.wait(TaskId("t4"))).exit_code == 125
        assert list(seen.iterdir()) == []

        # Another node puts a link in its place between the preparation and the start.
        (tmp_path / "volumes").mkdir()
        await bench.engine.prepare(with_volume(assignment("t5", "ls", str(seen)), seen), NODE)
        (tmp_path / "volumes/data").rmdir()
        (tmp_path / "volumes/data").symlink_to(tmp_path / "away/data")
        await bench.engine.start(TaskId("t5"))
        assert (await bench.engine.wait(TaskId("t5"))).exit_code == 125
        assert "is reached through a symbolic link" in bench.output("t5", "stderr")

    on_bench(tmp_path / "tasks", body)


@pytest.mark.parametrize("access", ["rw", "ro"])
def test_flags_are_set_even_if_the_first_mount_lacks_them(tmp_path: Path, access: str) -> None:
    options = f"size=1m,noexec,{access}"
    mount = TaskMount(target=str(tmp_path), device="tmpfs", type="tmpfs", options=options)
    first, *others = _mounting(mount, Tools(setsid="", setpriv="", env="", sync=""))
    steps = (first.replace(",nosuid,nodev", ""), *others, f"findmnt -no VFS-OPTIONS {tmp_path}")
    command = ("unshare", "--mount", "sh", "-ec", "; ".join(steps))
    flags = subprocess.check_output(command, text=True).strip().split(",")
    assert {"nosuid", "nodev", "noexec", access} <= set(flags)


def test_no_user_can_lead_a_mount_elsewhere(tmp_path: Path) -> None:
    open_, sticky, own = tmp_path / "open", tmp_path / "sticky", tmp_path / "own"
    for folder, mode in ((open_, 0o777), (sticky, 0o1777), (own, 0o755)):
        folder.mkdir()
        folder.chmod(mode)
    os.chown(own, 65534, 65534)
    (tmp_path / "link").symlink_to("/usr")
    places = (str(tmp_path / "agent"), "")
    (sticky / "theirs").mkdir()
    os.chown(sticky / "theirs", 65534, 65534)
    for target, why in (
        ("/usr/lib/x", "reserved for the node"),
        ("/srv/../etc", "reserved for the node"),
        ("//usr/bin", "reserved for the node"),
        ("/var/lib/skep-manager/raft/journal", "reserved for the node"),
        (tmp_path / "link/bin", "is not a directory"),
        (open_ / "x", "writable by other users"),
        (own / "x", "is not owned by root"),
        (sticky / "theirs", "is not owned by root"),
        (tmp_path / "agent/volumes/bank_new", "reserved for the node"),
    ):
        with pytest.raises(Rejected, match=why):
            host.make_mount_point(str(target), None, places)
    for target in (own, sticky / "ours", tmp_path / "a/b"):
        assert host.make_mount_point(str(target), None, places) == str(target)
        assert target.is_dir()
    # Mounted by the path as it is written, it would follow the link.
    assert host.make_mount_point(f"/{tmp_path}/link/../own", None, places) == str(own)


def test_root_makes_no_folder_that_the_tasks_user_could_not(open_folder: Path) -> None:
    """Some names mean something to the node, and an answer would say what a closed folder has."""
    closed, new = open_folder / "closed", Path("/var/lib/new-of-a-test")
    closed.mkdir(0o700)
    (closed / "there").mkdir()
    user = UserIds(uid=TASK_UIDS[3], gid=TASK_UIDS[3], name="nobody")
    for target, why in (
        (closed / "there", "is not accessible to the task's user"),
        (closed / "new", "is not accessible to the task's user"),
        (new, "/var/lib/new-of-a-test does not exist on this node; create it"),
    ):
        with pytest.raises(Rejected, match=why):
            host.make_mount_point(str(target), user, ())
    assert not any(each.exists() for each in (closed / "new", new))
    below = open_folder / "new/below"
    for place in ("/var/cache", str(below)):
        assert host.make_mount_point(place, user, ()) == place
    assert below.stat().st_uid == 0


def test_no_answer_says_what_is_in_folders_that_are_closed_to_the_tasks_user(
    open_folder: Path,
) -> None:
    """Users choose the paths, and root looks at them."""
    closed = open_folder / "closed"
    closed.mkdir(0o700)
    program = closed / "program"
    program.touch(0o755)
    user = UserIds(uid=TASK_UIDS[3], gid=TASK_UIDS[3], name="nobody")
    for folder in (closed, closed / "new"):
        with pytest.raises(Rejected, match="not found on this node, or not accessible to uid"):
            host.check_folder(str(folder), user)
    for name in ("program", "new"):
        for path in (f"{closed}/{name}", name):
            with pytest.raises(Rejected, match=r"not found on this node.*, or not accessible to"):
                host.check_program(path, str(closed), "/", user)
    host.check_folder(str(closed), None)
    host.check_program("program", str(closed), "/", None)
    host.check_program("sh", "/bin", str(open_folder), user)


def test_the_rights_of_a_tasks_user_are_taken_for_a_moment(open_folder: Path) -> None:
    groups = os.getgroups()
    of_group = open_folder / "group"
    of_group.mkdir()
    os.chown(of_group, 0, 4712)
    of_group.chmod(0o750)
    for given, may_enter in (((), False), ((4712,), True)):
        with impersonate.as_user(UserIds(uid=4711, gid=4711, groups=given)):
            assert os.path.exists(f"{of_group}/.") is may_enter
            (open_folder / f"{may_enter}").touch()
    assert {(open_folder / name).stat().st_uid for name in ("True", "False")} == {4711}
    assert os.path.exists(f"{of_group}/.")
    assert os.getgroups() == groups


def test_no_volume_is_mounted_over_what_root_needs_next() -> None:
    """A link in it could lead another one over the programs that root runs, or to others' files."""
    needed = ["/var/lib/tasks/t1", "/mnt/volumes/b"]
    host.check_nesting(["/srv/a", "/srv/ab"], needed)
    for targets in (["/srv/a", "/srv/a/b"], ["/srv/a/b/c", "/srv/a"], ["/mnt"], ["/var/lib"]):
        with pytest.raises(Rejected, match="only containers can mount a volume here"):
            host.check_nesting(targets, needed)


def test_an_existing_volume_is_given_to_its_stack(tmp_path: Path, open_folder: Path) -> None:
    volume = tmp_path / "volumes/data"
    (volume / "folder").mkdir(parents=True)
    other = tmp_path / "other"
    other.touch()
    (volume / "folder/file").write_text("kept")
    (volume / "link").symlink_to(other)
    (volume / "theirs").touch()
    for path in (volume, volume / "folder", volume / "folder/file", volume / "link", other):
        os.chown(path, 65534, 65534, follow_symlinks=False)
    (volume / "folder/file").chmod(0o600)
    os.chown(volume / "theirs", 4711, 4711)

    async def body(bench: Bench) -> None:
        storage = Storage(DriverPlaces(str(tmp_path), str(tmp_path)))
        await bench.engine.close()
        bench.engine = ProcessEngine(
            bench.root, new_env(), GROUP, None, TaskDefaults("nobody", storage)
        )
        seen = open_folder / "seen"
        task = assignment("t1", "cat", "folder/file", working_dir=str(seen), uid=TASK_UIDS[7])
        await bench.engine.prepare(with_volume(task, seen), NODE)
        await bench.engine.start(TaskId("t1"))
        assert (await bench.engine.wait(TaskId("t1"))).exit_code == 0
        assert bench.output("t1") == "kept"
        mine = {path.name for path in (volume, *volume.rglob("*")) if path.lstat().st_uid > 65534}
        assert mine == {"data", "folder", "file", "link"}
        assert other.stat().st_uid == 65534

    on_bench(tmp_path / "tasks", body)


def test_a_volume_of_another_stack_stays_its_own(tmp_path: Path) -> None:
    os.chown(tmp_path, TASK_UIDS[1], TASK_UIDS[1])
    user = UserIds(uid=TASK_UIDS[2], gid=TASK_UIDS[2], name="nobody")
    users.hand_over(str(tmp_path), user, {65534}.__contains__)
    assert tmp_path.stat().st_uid == TASK_UIDS[1]


def test_a_slow_file_server_holds_up_no_running_task(
    tmp_path: Path, open_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its name may be one that nobody answers for."""
    answer, asked = threading.Event(), list[object]()

    def source(*arguments: object) -> NoReturn:
        asked.append(arguments)
        answer.wait()
        raise Rejected("there is no such server")

    monkeypatch.setattr(Storage, "source", source)

    async def body(bench: Bench) -> None:
        await bench.engine.close()
        defaults = TaskDefaults("nobody", Storage(DriverPlaces(str(tmp_path))))
        bench.engine = ProcessEngine(bench.root, new_env(), GROUP, None, defaults)
        await bench.run("t0", "sleep", "1000")
        waiting = [
            asyncio.ensure_future(
                bench.engine.prepare(with_volume(assignment(f"t{n}", "true"), open_folder), NODE)
            )
            for n in range(1, 9)
        ]
        try:
            await eventually(lambda: len(asked) == THREADS)
            async with asyncio.timeout(20):
                test = HealthCheck(test=("CMD", "true"))
                assert await bench.engine.probe(TaskId("t0"), test) is None
        finally:
            answer.set()
            await asyncio.gather(*waiting, return_exceptions=True)

    on_bench(tmp_path / "tasks", body)
