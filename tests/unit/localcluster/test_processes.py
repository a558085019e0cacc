"""Tests for local clusters that use real processes and directories."""

from __future__ import annotations

import fcntl
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest

from skep.discovery.local import core, home, processes, procs
from skep.errors import OperationError, Rejected
from skep.localcluster import cluster as local
from skep.localcluster import orphans


def start(directory: Path, *arguments: str) -> procs.ProcessInfo:
    pid = procs.start_detached(
        arguments, log=directory / "logs" / "x.log", cwd=directory, environ={"LANG": "C"}
    )
    process = procs.look_up(pid)
    assert process is not None
    return process


@pytest.mark.process
def test_detached_process_is_found_and_terminated(tmp_path: Path) -> None:
    process = start(tmp_path, "/bin/sleep", "1234.5")
    assert (process.pid, ("/bin/sleep", "1234.5")) in list(procs.command_lines())
    assert 0 <= procs.age_s(process) < 60
    assert procs.terminate([process], grace_s=5) == []
    assert procs.look_up(process.pid) is None
    assert not procs.send_signal(process, signal.SIGTERM)


@pytest.mark.process
def test_stopped_process_gets_sigterm_and_one_that_ignores_it_is_killed(tmp_path: Path) -> None:
    paused = start(tmp_path, "/bin/sleep", "1234.6")
    procs.send_signal(paused, signal.SIGSTOP)
    assert procs.terminate([paused], grace_s=5) == []
    stubborn = start(tmp_path, sys.executable, "-c", IGNORES_SIGTERM)
    deadline = time.monotonic() + 10
    while "ready" not in (tmp_path / "logs" / "x.log").read_text():
        assert time.monotonic() < deadline
        time.sleep(0.01)
    assert procs.terminate([stubborn], grace_s=0.2) == [stubborn]
    assert procs.look_up(stubborn.pid) is None


@pytest.mark.process
def test_process_exits_only_with_its_last_thread(tmp_path: Path) -> None:
    """Until then, it may still hold a port that the next process needs."""
    process = start(tmp_path, sys.executable, "-c", EXITS_MAIN_THREAD)
    (tmp_path / "found").touch()
    stat = Path(f"/proc/{process.pid}/stat")
    deadline = time.monotonic() + 10
    while ") Z " not in stat.read_text():
        assert time.monotonic() < deadline
        time.sleep(0.01)
    assert procs.wait_for_exit([process], 0.05) == [process]
    # Such a process can still be killed.
    os.kill(process.pid, signal.SIGKILL)
    assert procs.wait_for_exit([process], 10) == []


# The main thread exits once the test has looked up the process; another thread keeps running.
EXITS_MAIN_THREAD = """
import ctypes, os, threading, time
threading.Thread(target=time.sleep, args=(100,)).start()
while not os.path.exists("found"):
    time.sleep(0.01)
ctypes.CDLL(None).pthread_exit(None)
"""
IGNORES_SIGTERM = """
import signal, time
signal.signal(signal.SIGTERM, signal.SIG_IGN)
print("ready", flush=True)
time.sleep(100)
"""


@pytest.mark.process
def test_reused_pid_is_not_signaled(tmp_path: Path) -> None:
    process = start(tmp_path, "/bin/sleep", "1234.7")
    earlier = process._replace(start_ticks=process.start_ticks - 1)
    assert not procs.send_signal(earlier, signal.SIGKILL)
    assert procs.wait_for_exit([earlier], 1) == []
    assert procs.look_up(process.pid) is not None
    procs.terminate([process], grace_s=5)


@pytest.fixture
def cluster_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> home.Home:
    monkeypatch.setenv("SKEP_HOME", str(tmp_path))
    return home.Home("demo")


def test_a_cluster_is_planned_once(cluster_home: home.Home) -> None:
    with local.open_cluster(cluster_home, core.ClusterOptions(1, 2)) as first:
        pass
    with local.open_cluster(cluster_home, core.ClusterOptions(None, 2)) as second:
        pass
    assert first == second == cluster_home.require()
    assert [state.running for state in processes.states(cluster_home, first)] == [None] * 5
    assert (cluster_home.directory / "nodes/w2/agent.json").stat().st_mode & 0o777 == 0o600
    with (
        pytest.raises(OperationError, match=r"was created with --managers 1; omit --managers"),
        local.open_cluster(cluster_home, core.ClusterOptions(3, None)),
    ):
        pass


def test_two_clusters_get_two_blocks(cluster_home: home.Home) -> None:
    with (
        local.open_cluster(cluster_home, core.ClusterOptions(1, 0)) as first,
        local.open_cluster(home.Home("other"), core.ClusterOptions(1, 0)) as second,
    ):
        assert first.block != second.block


def test_block_reserved_by_another_command_cannot_be_used(cluster_home: home.Home) -> None:
    with local.open_cluster(cluster_home, core.ClusterOptions(1, 0)) as cluster:
        pass
    with home.reserve_block(cluster.block) as is_free:
        assert is_free
        with home.reserve_block(cluster.block) as is_free_too:
            assert not is_free_too
        with (
            pytest.raises(OperationError, match=r"are in use by another cluster"),
            local.open_cluster(cluster_home, core.ClusterOptions(1, 0)),
        ):
            pass


def test_one_command_at_a_time(cluster_home: home.Home) -> None:
    with (
        cluster_home.locked(),
        pytest.raises(OperationError, match="another skep command"),
        cluster_home.locked(),
    ):
        pass


def test_lock_file_is_removed_on_release(cluster_home: home.Home, tmp_path: Path) -> None:
    with cluster_home.locked():
        assert [path.name for path in tmp_path.iterdir()] == [".demo.lock"]
        with pytest.raises(OperationError, match="another skep command"), cluster_home.locked():
            pass
        # A failed attempt to lock does not remove the file.
        assert (tmp_path / ".demo.lock").exists()
    assert list(tmp_path.iterdir()) == []
    with (
        pytest.raises(Rejected),
        cluster_home.locked(),
        local.open_cluster(cluster_home, core.ClusterOptions(0, 0)),
    ):
        pass
    assert list(tmp_path.iterdir()) == []


def test_lock_is_retried_if_its_file_was_replaced(
    cluster_home: home.Home, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    real_flock = fcntl.flock
    raced: list[int] = []

    def flock(fd: int, how: int) -> None:
        if not raced:
            # Between our open and our flock, the holder exits and another command starts.
            raced.append(fd)
            (tmp_path / ".demo.lock").unlink()
            (tmp_path / ".demo.lock").touch()
        real_flock(fd, how)

    monkeypatch.setattr(fcntl, "flock", flock)
    with (
        cluster_home.locked(),
        pytest.raises(OperationError, match="another skep command"),
        cluster_home.locked(),
    ):
        pass
    assert raced


def test_missing_or_invalid_cluster(cluster_home: home.Home) -> None:
    with pytest.raises(OperationError, match="cluster 'demo' not found"):
        cluster_home.require()
    cluster_home.directory.mkdir()
    (cluster_home.directory / "cluster.json").write_text("{}")
    with pytest.raises(OperationError, match=r"cluster\.json: invalid cluster file"):
        cluster_home.require()
    with pytest.raises(OperationError, match="invalid cluster name"):
        home.Home("../x")


def test_last_log_line_of_an_exited_process(cluster_home: home.Home) -> None:
    with local.open_cluster(cluster_home, core.ClusterOptions(1, 0)) as cluster:
        process = core.processes(cluster)[0]
    assert processes.last_log_line(cluster_home, process) == ""
    cluster_home.logs.mkdir()
    cluster_home.log_path(process).write_text("x" * 9000 + "\nlast one \n\n")
    assert processes.last_log_line(cluster_home, process) == "last one"
    with pytest.raises(OperationError, match=r"m1 has exited: last one; see .*m1\.log"):
        processes.check_alive(cluster_home, cluster)


@pytest.mark.process
def test_tear_down_reports_nodes_with_slow_tasks(
    cluster_home: home.Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    with local.open_cluster(cluster_home, core.ClusterOptions(1, 3)) as cluster:
        pass
    for name in ("w1", "w2"):
        (cluster_home.directory / "nodes" / name / "tasks").mkdir()
    real_popen = subprocess.Popen
    # The purge of w2 lasts until it has been reported.
    os.mkfifo(fifo := cluster_home.directory / "fifo")

    def purge(arguments: tuple[str, ...], **options: Any) -> subprocess.Popen[str]:
        if Path(arguments[-1]).parent.name == "w2":
            return real_popen(("cat", fifo), **options)
        process = real_popen(("true",), **options)
        process.wait()
        return process

    def report(message: str) -> None:
        output.append(message)
        if "w2" in message:
            fifo.write_text("")

    monkeypatch.setattr(subprocess, "Popen", purge)
    monkeypatch.setattr(procs, "SLOW_S", 0.4)
    output: list[str] = []
    local.tear_down(cluster_home, cluster, report)
    assert output == ["waiting for tasks on w2 to stop (up to their stop grace period)"]
    assert not cluster_home.directory.exists()


@pytest.mark.process
def test_cluster_with_a_deleted_directory_can_be_terminated(tmp_path: Path) -> None:
    directory = tmp_path / "lab"
    script = "setsid sleep 1234.8 & echo $! >pid; wait"
    task = start(tmp_path, "/bin/sh", "-c", script, f"{directory}/nodes/w1/tasks/t1/run.sh")
    deadline = time.monotonic() + 10
    while not (tmp_path / "pid").exists() or not (tmp_path / "pid").read_text():
        assert time.monotonic() < deadline
        time.sleep(0.01)
    child = procs.look_up(int((tmp_path / "pid").read_text()))
    assert child is not None
    # A process that merely names one of the files, such as an editor, is not part of the cluster.
    command = ("/bin/sh", "-c", "read line", f"{directory}/nodes/w1/agent.json")
    editor = subprocess.Popen(command, stdin=subprocess.PIPE)
    try:
        assert orphans.terminate(directory, grace_s=5) == 2
        assert procs.wait_for_exit([task, child], 0) == []
        assert editor.poll() is None
        assert orphans.terminate(directory, grace_s=5) == 0
    finally:
        editor.communicate()


@pytest.mark.process
def test_commands_run_in_parallel(tmp_path: Path) -> None:
    # Each waits until the other has opened the pipe.
    os.mkfifo(tmp_path / "pipe")
    reader = f"cat {tmp_path}/pipe; echo why >&2; exit 3"
    commands = [("/bin/sh", "-c", reader), ("/bin/sh", "-c", f"echo first >{tmp_path}/pipe")]
    first, second = procs.run_parallel(commands, timeout_s=60.0)
    assert (first.returncode, first.stdout, procs.last_error_line(first)) == (3, "first\n", "why")
    assert second.returncode == 0
    assert procs.run_parallel((), timeout_s=1.0) == []


def test_slow_commands_are_reported_and_killed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(procs, "SLOW_S", 0.1)
    slow: list[int] = []
    commands = [("/bin/sleep", "1234.7")]
    (result,) = procs.run_parallel(commands, timeout_s=0.5, on_slow=slow.append)
    assert (result.returncode, procs.last_error_line(result)) == (-9, "no error output")
    assert slow == [0]
