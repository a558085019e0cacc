"""Tests for process task volumes, which are mounted in a private mount namespace."""

from __future__ import annotations

import asyncio
import os
import subprocess
import threading
from pathlib import Path
from typing import NoReturn

import pytest

from skep.domain.base import TaskId
from skep.domain.rows.objects import TASK_UIDS
from skep.domain.spec.service import HealthCheck
from skep.errors import Rejected
from skep.worker.engine.process.adapters import host, impersonate, users
from skep.worker.engine.process.adapters.engine import THREADS, ProcessEngine
from skep.worker.engine.process.adapters.prepare import TaskDefaults
from skep.worker.engine.process.core.launch import Tools, _mount_commands
from skep.worker.engine.process.core.records import TaskMount, UserIds
from skep.worker.storage.adapters.storage import Storage
from skep.worker.storage.core.driver import DriverPlaces
from tests.unit.worker.engine.process.adapters.harness import (
    GROUP,
    NODE,
    Harness,
    assignment,
    eventually,
    new_env,
    run_with_harness,
    with_volume,
)

pytestmark = [
    pytest.mark.process,
    pytest.mark.host("root"),
]


def test_volume_is_visible_only_to_its_task(tmp_path: Path, world_writable_dir: Path) -> None:
    async def body(harness: Harness) -> None:
        (tmp_path / "volumes").mkdir()
        storage = Storage(DriverPlaces(str(tmp_path), str(tmp_path)))
        await harness.engine.close()
        defaults = TaskDefaults("nobody", storage)
        harness.engine = ProcessEngine(harness.root, new_env(), GROUP, None, defaults)
        target = world_writable_dir / "seen"
        # A relative path must resolve in the volume, not in the directory underneath the mount.
        script = "echo $PWD; stat -c %U .; echo x >>file; cat file; mount | grep -c nosuid,nodev"
        for task_id in ("t1", "t2"):
            task = assignment(task_id, "sh", "-c", script, working_dir=str(target))
            await harness.engine.prepare(with_volume(task, target), NODE)
            await harness.engine.start(TaskId(task_id))
            assert (await harness.engine.wait(TaskId(task_id))).exit_code == 0
        lines = harness.output("t2").splitlines()
        assert lines[:4] == [str(target), "nobody", "x", "x"]
        assert list(target.iterdir()) == []
        assert (tmp_path / "volumes/data/file").read_text() == "x\nx\n"

        task = with_volume(
            assignment("t3", "touch", "y", working_dir=str(target)), target, is_read_only=True
        )
        await harness.engine.prepare(task, NODE)
        await harness.engine.start(TaskId("t3"))
        assert (await harness.engine.wait(TaskId("t3"))).exit_code == 1
        assert "Read-only file system" in harness.output("t3", "stderr")

        # The storage disappears between prepare and start.
        await harness.engine.prepare(
            with_volume(assignment("t4", "touch", "y", working_dir=str(target)), target), NODE
        )
        (tmp_path / "volumes").rename(tmp_path / "away")
        await harness.engine.start(TaskId("t4"))
        assert (await harness.engine.wait(TaskId("t4"))).exit_code == 125
        assert list(target.iterdir()) == []

        # Another node replaces the volume with a symlink between prepare and start.
        (tmp_path / "volumes").mkdir()
        await harness.engine.prepare(with_volume(assignment("t5", "ls", str(target)), target), NODE)
        (tmp_path / "volumes/data").rmdir()
        (tmp_path / "volumes/data").symlink_to(tmp_path / "away/data")
        await harness.engine.start(TaskId("t5"))
        assert (await harness.engine.wait(TaskId("t5"))).exit_code == 125
        assert "is reached through a symbolic link" in harness.output("t5", "stderr")

    run_with_harness(tmp_path / "tasks", body)


@pytest.mark.parametrize("access", ["rw", "ro"])
def test_flags_are_set_even_if_the_first_mount_lacks_them(tmp_path: Path, access: str) -> None:
    options = f"size=1m,noexec,{access}"
    mount = TaskMount(target=str(tmp_path), device="tmpfs", type="tmpfs", options=options)
    first, *others = _mount_commands(mount, Tools(setsid="", setpriv="", env="", sync=""))
    steps = (first.replace(",nosuid,nodev", ""), *others, f"findmnt -no VFS-OPTIONS {tmp_path}")
    command = ("unshare", "--mount", "sh", "-ec", "; ".join(steps))
    flags = subprocess.check_output(command, text=True).strip().split(",")
    assert {"nosuid", "nodev", "noexec", access} <= set(flags)


def test_users_cannot_redirect_mount_point(tmp_path: Path) -> None:
    open_, sticky, user_owned = tmp_path / "open", tmp_path / "sticky", tmp_path / "own"
    for directory, mode in ((open_, 0o777), (sticky, 0o1777), (user_owned, 0o755)):
        directory.mkdir()
        directory.chmod(mode)
    os.chown(user_owned, 65534, 65534)
    (tmp_path / "link").symlink_to("/usr")
    places = (str(tmp_path / "agent"), "")
    (sticky / "theirs").mkdir()
    os.chown(sticky / "theirs", 65534, 65534)
    for target, reason in (
        ("/usr/lib/x", "reserved for the node"),
        ("/srv/../etc", "reserved for the node"),
        ("//usr/bin", "reserved for the node"),
        ("/var/lib/skep-manager/raft/journal", "reserved for the node"),
        (tmp_path / "link/bin", "is not a directory"),
        (open_ / "x", "writable by other users"),
        (user_owned / "x", "is not owned by root"),
        (sticky / "theirs", "is not owned by root"),
        (tmp_path / "agent/volumes/bank_new", "reserved for the node"),
    ):
        with pytest.raises(Rejected, match=reason):
            host.make_mount_point(str(target), None, places)
    for target in (user_owned, sticky / "ours", tmp_path / "a/b"):
        assert host.make_mount_point(str(target), None, places) == str(target)
        assert target.is_dir()
    # Mounting the path without normalizing it would follow the symlink.
    assert host.make_mount_point(f"/{tmp_path}/link/../own", None, places) == str(user_owned)


def test_root_creates_no_directory_that_task_user_could_not(world_writable_dir: Path) -> None:
    """Some paths are special to the node, and errors could reveal a private directory's
    contents.
    """
    closed, new = world_writable_dir / "closed", Path("/var/lib/new-of-a-test")
    closed.mkdir(0o700)
    (closed / "there").mkdir()
    user = UserIds(uid=TASK_UIDS[3], gid=TASK_UIDS[3], name="nobody")
    for target, reason in (
        (closed / "there", "is not accessible to the task's user"),
        (closed / "new", "is not accessible to the task's user"),
        (new, "/var/lib/new-of-a-test does not exist on this node; create it"),
    ):
        with pytest.raises(Rejected, match=reason):
            host.make_mount_point(str(target), user, ())
    assert not any(path.exists() for path in (closed / "new", new))
    below = world_writable_dir / "new/below"
    for mount_point in ("/var/cache", str(below)):
        assert host.make_mount_point(mount_point, user, ()) == mount_point
    assert below.stat().st_uid == 0


def test_errors_do_not_reveal_contents_of_inaccessible_directories(
    world_writable_dir: Path,
) -> None:
    """Users choose the paths, but root inspects them."""
    closed = world_writable_dir / "closed"
    closed.mkdir(0o700)
    program = closed / "program"
    program.touch(0o755)
    user = UserIds(uid=TASK_UIDS[3], gid=TASK_UIDS[3], name="nobody")
    for directory in (closed, closed / "new"):
        with pytest.raises(Rejected, match="not found on this node, or not accessible to uid"):
            host.check_working_dir(str(directory), user)
    for name in ("program", "new"):
        for path in (f"{closed}/{name}", name):
            with pytest.raises(Rejected, match=r"not found on this node.*, or not accessible to"):
                host.check_executable(path, str(closed), "/", user)
    host.check_working_dir(str(closed), None)
    host.check_executable("program", str(closed), "/", None)
    host.check_executable("sh", "/bin", str(world_writable_dir), user)


def test_impersonation_is_temporary(world_writable_dir: Path) -> None:
    groups = os.getgroups()
    group_directory = world_writable_dir / "group"
    group_directory.mkdir()
    os.chown(group_directory, 0, 4712)
    group_directory.chmod(0o750)
    for extra_groups, may_enter in (((), False), ((4712,), True)):
        with impersonate.as_user(UserIds(uid=4711, gid=4711, groups=extra_groups)):
            assert os.path.exists(f"{group_directory}/.") is may_enter
            (world_writable_dir / f"{may_enter}").touch()
    assert {(world_writable_dir / name).stat().st_uid for name in ("True", "False")} == {4711}
    assert os.path.exists(f"{group_directory}/.")
    assert os.getgroups() == groups


def test_volume_cannot_be_mounted_over_paths_that_root_uses() -> None:
    """A symlink in the volume could redirect a later mount onto root's binaries or others'
    files.
    """
    needed = ["/var/lib/tasks/t1", "/mnt/volumes/b"]
    host.check_nesting(["/srv/a", "/srv/ab"], needed)
    for targets in (["/srv/a", "/srv/a/b"], ["/srv/a/b/c", "/srv/a"], ["/mnt"], ["/var/lib"]):
        with pytest.raises(Rejected, match="only containers can mount a volume here"):
            host.check_nesting(targets, needed)


def test_existing_volume_is_chowned_to_stack_user(tmp_path: Path, world_writable_dir: Path) -> None:
    volume = tmp_path / "volumes/data"
    (volume / "folder").mkdir(parents=True)
    outside = tmp_path / "other"
    outside.touch()
    (volume / "folder/file").write_text("kept")
    (volume / "link").symlink_to(outside)
    (volume / "theirs").touch()
    for path in (volume, volume / "folder", volume / "folder/file", volume / "link", outside):
        os.chown(path, 65534, 65534, follow_symlinks=False)
    (volume / "folder/file").chmod(0o600)
    os.chown(volume / "theirs", 4711, 4711)

    async def body(harness: Harness) -> None:
        storage = Storage(DriverPlaces(str(tmp_path), str(tmp_path)))
        await harness.engine.close()
        harness.engine = ProcessEngine(
            harness.root, new_env(), GROUP, None, TaskDefaults("nobody", storage)
        )
        target = world_writable_dir / "seen"
        task = assignment("t1", "cat", "folder/file", working_dir=str(target), uid=TASK_UIDS[7])
        await harness.engine.prepare(with_volume(task, target), NODE)
        await harness.engine.start(TaskId("t1"))
        assert (await harness.engine.wait(TaskId("t1"))).exit_code == 0
        assert harness.output("t1") == "kept"
        chowned = {
            path.name for path in (volume, *volume.rglob("*")) if path.lstat().st_uid > 65534
        }
        assert chowned == {"data", "folder", "file", "link"}
        assert outside.stat().st_uid == 65534

    run_with_harness(tmp_path / "tasks", body)


def test_volume_of_another_stack_is_not_chowned(tmp_path: Path) -> None:
    os.chown(tmp_path, TASK_UIDS[1], TASK_UIDS[1])
    user = UserIds(uid=TASK_UIDS[2], gid=TASK_UIDS[2], name="nobody")
    users.chown_volume(str(tmp_path), user, {65534}.__contains__)
    assert tmp_path.stat().st_uid == TASK_UIDS[1]


def test_slow_file_server_does_not_block_running_tasks(
    tmp_path: Path, world_writable_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Resolving the server's name may hang."""
    release, calls = threading.Event(), list[object]()

    def source(*arguments: object) -> NoReturn:
        calls.append(arguments)
        release.wait()
        raise Rejected("there is no such server")

    monkeypatch.setattr(Storage, "source", source)

    async def body(harness: Harness) -> None:
        await harness.engine.close()
        defaults = TaskDefaults("nobody", Storage(DriverPlaces(str(tmp_path))))
        harness.engine = ProcessEngine(harness.root, new_env(), GROUP, None, defaults)
        await harness.run("t0", "sleep", "1000")
        waiting = [
            asyncio.ensure_future(
                harness.engine.prepare(
                    with_volume(assignment(f"t{n}", "true"), world_writable_dir), NODE
                )
            )
            for n in range(1, 9)
        ]
        try:
            await eventually(lambda: len(calls) == THREADS)
            async with asyncio.timeout(20):
                test = HealthCheck(test=("CMD", "true"))
                assert await harness.engine.probe(TaskId("t0"), test) is None
        finally:
            release.set()
            await asyncio.gather(*waiting, return_exceptions=True)

    run_with_harness(tmp_path / "tasks", body)
