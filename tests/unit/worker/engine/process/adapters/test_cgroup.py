"""Tests for cgroups, using a fake cgroup v2 tree and the machine's real cgroups."""

from __future__ import annotations

from pathlib import Path

import pytest

from skep.domain.base import TaskId
from skep.domain.spec.service import Resources
from skep.worker.adapters.memory import KillCounter
from skep.worker.engine.process.adapters import cgroup
from skep.worker.engine.process.adapters.cgroup import Cgroups, detect
from skep.worker.engine.protocol import ExistingState
from tests.unit.worker.engine.process.adapters.harness import (
    GROUP,
    Harness,
    eventually,
    run_with_harness,
)

T1 = TaskId("t1")
ALL = Resources(memory_bytes=64 << 20, cpu_nano=500_000_000, pids=20)
needs_cgroups = pytest.mark.skipif(detect("test") is None, reason="cgroups are not available")
HOG = "/usr/bin/python3 -c 'a = bytearray(200 << 20); print(len(a), flush=True)'"


def write_mountinfo(tmp_path: Path, *lines: str) -> Path:
    mountinfo = tmp_path / "mountinfo"
    mountinfo.write_text("".join(f"1 2 0:3 / {line}\n" for line in lines))
    return mountinfo


def test_cgroup_v1_is_used_in_hybrid_hierarchy(tmp_path: Path) -> None:
    for name in ("memory", "cpu,cpuacct", "pids", "unified"):
        (tmp_path / name).mkdir()
    groups = detect(
        "n1",
        write_mountinfo(
            tmp_path,
            f"{tmp_path}/memory rw - cgroup cgroup rw,memory",
            f"{tmp_path}/cpu,cpuacct rw - cgroup cgroup rw,cpu,cpuacct",
            f"{tmp_path}/pids rw shared:9 - cgroup cgroup rw,pids",
            f"{tmp_path}/unified rw - cgroup2 cgroup2 rw",
        ),
    )
    assert groups is not None
    assert groups.note == (
        f"cgroup v1: {tmp_path}/memory/skep/n1, {tmp_path}/cpu,cpuacct/skep/n1, "
        f"{tmp_path}/pids/skep/n1"
    )


def make_cgroup_v2_tree(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> tuple[Path, Path]:
    """Create regular files that mimic a cgroup v2 tree, and return its root and mountinfo."""
    top = tmp_path / "cgroup"
    files = ("cgroup.procs", "cgroup.subtree_control", "memory.max", "memory.swap.max", "cpu.max")

    def fill(directory: Path) -> None:
        for file in (*files, "pids.max", "cgroup.kill"):
            (directory / file).touch()

    def make(directory: Path) -> None:
        for part in (directory.parent.parent, directory.parent, directory):
            part.mkdir(exist_ok=True)
            fill(part)

    top.mkdir()
    fill(top)
    monkeypatch.setattr(cgroup, "_make_directory", make)
    return top, write_mountinfo(tmp_path, f"{top} rw - cgroup2 cgroup2 rw")


def test_cgroup_v2_limits_oom_and_kill(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    top, mountinfo = make_cgroup_v2_tree(tmp_path, monkeypatch)
    groups = detect("n1", mountinfo)
    assert groups is not None
    assert groups.note == f"cgroup v2: {top}/skep/n1"
    assert groups.paths(T1) == (f"{top}/skep/n1/t1",)
    groups.create(T1, ALL)
    task = top / "skep/n1/t1"
    for directory in (top, top / "skep", top / "skep/n1"):
        assert (directory / "cgroup.subtree_control").read_text() == "+memory +cpu +pids"
    assert (task / "memory.max").read_text() == str(64 << 20)
    assert (task / "memory.swap.max").read_text() == str(64 << 20)
    assert (task / "cpu.max").read_text() == "50000 100000"
    assert (task / "pids.max").read_text() == "20"
    assert not groups.was_out_of_memory(T1)
    (task / "memory.events").write_text("low 0\noom 2\noom_kill 1\n")
    assert groups.was_out_of_memory(T1)
    cgroup.kill_all([str(task)])
    assert (task / "cgroup.kill").read_text() == "1"


def test_cgroup_v2_is_not_used_without_permission(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    top, mountinfo = make_cgroup_v2_tree(tmp_path, monkeypatch)
    (top / "cgroup.subtree_control").unlink()
    assert detect("n1", mountinfo) is None
    assert detect("n1", write_mountinfo(tmp_path, "/ rw - ext4 /dev/vda rw")) is None


@pytest.mark.process
@needs_cgroups
def test_task_over_memory_limit_is_oom_killed(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        assert dict(harness.engine.notes)["process.limits"].startswith("cgroup v")
        await harness.run("t1", "sh", "-c", f"exec {HOG}", limits=ALL)
        exit_ = await harness.engine.wait(T1)
        assert exit_.exit_code == 137
        assert exit_.reason == "killed for using more memory than its limit of 67108864 bytes (OOM)"
        # The reason is still available after the cgroup is removed.
        await harness.restart()
        [existing] = await harness.engine.existing()
        assert (existing.state, existing.exit) == (ExistingState.ENDED, exit_)

    run_with_harness(tmp_path, body)


@pytest.mark.process
@needs_cgroups
def test_oom_kill_in_running_task_is_counted(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        await harness.run("t1", "sh", "-c", f"{HOG}; echo went on; exec sleep 1000", limits=ALL)
        await harness.run("t2", "sleep", "1000", limits=ALL)
        await harness.run("t3", "sleep", "1000")
        await eventually(lambda: "went on" in harness.output("t1"))
        pids = {TaskId(task_id): harness.main(task_id).pid for task_id in ("t1", "t2", "t3")}
        assert KillCounter().count(pids) == {T1: 1}

    run_with_harness(tmp_path, body)


@pytest.mark.process
@needs_cgroups
def test_limits_hold_for_escaped_processes(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        # The daemon starts a new session, so only the cgroup can find it.
        line = "setsid setsid sleep 1000 & echo up; wait; sleep 1000"
        marked = (("BENCH", str(tmp_path)),)
        await harness.run("t1", "sh", "-c", line, limits=ALL, env=marked)
        groups = detect(GROUP)
        assert groups is not None
        paths = [Path(path) for path in groups.paths(T1)]
        assert all(path.is_dir() for path in paths)
        await eventually(lambda: len(harness.alive()) >= 3)
        cpu = groups.bases["cpu"] / T1
        if groups.version == 1:
            assert (cpu / "cpu.cfs_quota_us").read_text() == "50000\n"
        assert (groups.bases["pids"] / T1 / "pids.max").read_text() == "20\n"
        await harness.engine.stop(T1)
        await harness.engine.wait(T1)
        assert harness.alive() == []
        await harness.engine.remove(T1)
        assert not any(path.exists() or path.parent.exists() for path in paths)

    run_with_harness(tmp_path, body)


@pytest.mark.process
@needs_cgroups
def test_cgroups_left_by_crash_are_removed(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        groups = detect(GROUP)
        assert groups is not None
        groups.create(TaskId("gone"), ALL)
        await harness.engine.existing()
        assert not any(Path(path).exists() for path in groups.paths(TaskId("gone")))

    run_with_harness(tmp_path, body)


@pytest.mark.process
def test_memory_is_limited_without_cgroups(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def detect_nothing(name: str) -> Cgroups | None:
        return None

    monkeypatch.setattr(cgroup, "detect", detect_nothing)

    async def body(harness: Harness) -> None:
        assert "cpu and pids are not enforced" in dict(harness.engine.notes)["process.limits"]
        await harness.run("t1", "sh", "-c", f"exec {HOG}", limits=ALL)
        assert (await harness.engine.wait(T1)).exit_code == 1
        assert "MemoryError" in harness.output("t1", "stderr")

    run_with_harness(tmp_path, body)
