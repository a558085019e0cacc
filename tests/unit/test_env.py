"""Tests for the production runtime's disk, IDs and clock."""

from __future__ import annotations

import asyncio
import os
import random
import shutil
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from skep.errors import Rejected
from skep.runtime import diskwork
from skep.runtime.disk import RealDisk
from skep.runtime.env import ID_ALPHABET, ID_LENGTH, Env, LoopClock, LoopSpawn, RandomIds
from tests.sim.environment.world import World, simulate
from tests.support.simulated import in_simulation


def test_data_directory_is_locked(tmp_path: Path) -> None:
    first = RealDisk(tmp_path / "node")
    with pytest.raises(Rejected, match="in use by another process"):
        RealDisk(tmp_path / "node")
    first.close()
    RealDisk(tmp_path / "node").close()


def test_files_are_appended_truncated_and_read_back(tmp_path: Path) -> None:
    disk = RealDisk(tmp_path)
    file = disk.open("raft/log/1")
    file.append(b"0123456789")
    assert file.size() == 10
    file.truncate(4)
    file.append(b"ab")
    asyncio.run(file.sync())
    assert disk.read("raft/log/1") == b"0123ab"
    file.close()
    file.close()
    reopened = disk.open("raft/log/1")
    reopened.append(b"!")
    reopened.close()
    assert disk.read("raft/log/1") == b"0123ab!"
    assert disk.read("raft/log/2") is None
    disk.close()


def test_closed_file_does_not_write_to_reused_descriptor(tmp_path: Path) -> None:
    disk = RealDisk(tmp_path)
    closed = disk.open("a")
    closed.close()
    other = disk.open("b")
    with pytest.raises(OSError, match="Bad file descriptor"):
        closed.append(b"stray")
    with pytest.raises(OSError, match="Bad file descriptor"):
        asyncio.run(closed.sync())
    assert other.size() == 0
    other.close()
    disk.close()


def test_files_and_directories_are_private(tmp_path: Path) -> None:
    disk = RealDisk(tmp_path / "node")
    disk.open("x/y/file").close()
    asyncio.run(disk.replace("z/file", b""))
    modes = {
        str(path.relative_to(tmp_path)): path.stat().st_mode & 0o777 for path in tmp_path.rglob("*")
    }
    assert all(mode & 0o077 == 0 for mode in modes.values()), modes
    disk.close()


def test_replace_is_atomic_and_syncs_before_rename(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = RealDisk(tmp_path)
    asyncio.run(disk.replace("a/state", b"old"))
    operations: list[str] = []
    fsync, rename = os.fsync, os.rename

    def record_fsync(fd: int) -> None:
        operations.append(f"sync {Path(os.readlink(f'/proc/self/fd/{fd}')).name}")
        fsync(fd)

    def record_rename(old: Path, new: Path) -> None:
        assert disk.read("a/state") == b"old"
        assert disk.list("a") == ("state",)
        operations.append("rename")
        rename(old, new)

    monkeypatch.setattr(os, "fsync", record_fsync)
    monkeypatch.setattr(os, "rename", record_rename)
    asyncio.run(disk.replace("a/state", b"new"))
    assert disk.read("a/state") == b"new"
    assert operations == ["sync .state.new", "rename", "sync a"]
    disk.close()


def test_creating_file_syncs_parent_directories(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = RealDisk(tmp_path)
    synced: list[Path] = []
    monkeypatch.setattr(diskwork, "sync_directory", synced.append)
    disk.open("a/b/file").close()
    assert synced == [tmp_path, tmp_path / "a", tmp_path / "a" / "b"]
    synced.clear()
    disk.open("a/b/file").close()
    assert synced == []
    disk.close()


def test_leftover_temporary_file_is_not_listed(tmp_path: Path) -> None:
    disk = RealDisk(tmp_path)
    (tmp_path / ".state.new").write_bytes(b"half")
    asyncio.run(disk.replace("other", b""))
    assert disk.list("") == ("other",)
    disk.close()


def test_large_write_runs_in_disk_thread_without_blocking_small_writes(tmp_path: Path) -> None:
    disk = RealDisk(tmp_path)
    thread_names: list[str] = []

    def parts() -> Iterator[bytes]:
        for number in range(8):
            thread_names.append(threading.current_thread().name)
            yield bytes([number]) * diskwork.SLICE_BYTES

    async def body() -> None:
        writing = asyncio.create_task(disk.write("big", parts()))
        await asyncio.sleep(0)
        file = disk.open("log")
        await file.write([b"urgent", b" and short"])
        assert not writing.done()
        await writing
        reader = disk.reader("big")
        assert reader is not None
        await disk.replace("big", b"another")
        assert reader.size() == 8 * diskwork.SLICE_BYTES
        assert await reader.read(diskwork.SLICE_BYTES - 1, 2) == b"\0\1"
        assert await reader.read(reader.size(), 9) == b""
        reader.close()
        file.close()
        await disk.discard("big")
        await disk.discard("big")

    asyncio.run(body())
    assert all(name.startswith("disk") for name in thread_names)
    assert disk.read("log") == b"urgent and short"
    assert disk.reader("big") is None
    disk.close()


def test_failed_write_keeps_old_file_and_cleans_up(tmp_path: Path) -> None:
    disk = RealDisk(tmp_path)
    asyncio.run(disk.replace("state", b"old"))

    def parts() -> Iterator[bytes]:
        yield b"new"
        raise Rejected("the rest is missing")

    with pytest.raises(Rejected, match="the rest is missing"):
        asyncio.run(disk.write("state", parts()))
    assert disk.read("state") == b"old"
    disk.close()
    assert {path.name for path in tmp_path.iterdir()} == {".lock", "state"}


def test_disk_reports_directory_and_free_space(tmp_path: Path) -> None:
    disk = RealDisk(tmp_path)
    assert disk.directory == str(tmp_path)
    free = asyncio.run(disk.free_bytes())
    assert 0 < free <= shutil.disk_usage(tmp_path).free * 1.1
    disk.close()


def test_remove_is_recursive_and_does_not_follow_symlinks(tmp_path: Path) -> None:
    outside = tmp_path / "outside"
    outside.mkdir()
    (outside / "kept").touch()
    disk = RealDisk(tmp_path / "node")
    for path in ("a/1", "a/b/2", "c"):
        disk.open(path).close()
    (tmp_path / "node" / "a" / "link").symlink_to(outside)
    disk.remove("a")
    disk.remove("a")
    disk.remove("missing/file")
    assert disk.list("") == ("c",)
    assert disk.list("a") == ()
    assert (outside / "kept").exists()
    disk.close()


def test_ids_are_unique_and_well_formed() -> None:
    ids = RandomIds(random.Random(1))
    generated = {ids.new_id() for _ in range(1000)}
    assert len(generated) == 1000
    assert all(len(new_id) == ID_LENGTH and set(new_id) <= set(ID_ALPHABET) for new_id in generated)
    numbers = {ids.new_raft_id() for _ in range(1000)}
    assert len(numbers) == 1000
    assert all(0 < number < 2**63 for number in numbers)


def test_clock_timers_sleep_and_timeouts() -> None:
    async def body(env: Env) -> None:
        clock = LoopClock()
        fired: list[float] = []
        started_at = clock.now()
        clock.call_at(started_at + 2.0, lambda: fired.append(clock.now() - started_at))
        clock.call_at(started_at + 2.5, lambda: fired.append(99.0)).cancel()
        await clock.sleep(3.0)
        assert fired == [2.0]
        assert await clock.within(1.0, asyncio.sleep(0.5, "done")) == "done"
        with pytest.raises(TimeoutError):
            await clock.within(1.0, asyncio.sleep(5.0))
        assert clock.now() - started_at == 4.5
        # The simulated clock differs only in its origin.
        assert env.now() != clock.now()

    in_simulation(body, (1,))


def test_spawned_task_is_named_and_runs_to_completion() -> None:
    async def body(env: Env) -> None:
        spawn = LoopSpawn()
        task = spawn.spawn("named", asyncio.sleep(1.0, "done"))
        assert task.get_name() == "named"
        assert await task == "done"

    in_simulation(body, (1,))


def test_forked_rngs_are_independent() -> None:
    async def body(env: Env) -> None:
        a, b = env.fork_rng("a"), env.fork_rng("b")
        assert [a.random() for _ in range(3)] != [b.random() for _ in range(3)]

    in_simulation(body, (1,))


def test_periodic_checks_align_to_shared_ticks() -> None:
    async def scenario(world: World) -> None:
        env = world.node("w1").boot()
        await env.clock.sleep(0.3)
        await env.clock.sleep(env.until_tick(2.0))
        assert env.until_tick(2.0) == pytest.approx(2.0), (
            "at a tick, until_tick returns the time to the next tick"
        )
        assert env.until_tick(0.25) == pytest.approx(0.25)

    simulate("ticks", scenario, 0)
