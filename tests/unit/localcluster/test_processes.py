"""Real processes and real folders of local clusters."""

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


def start(folder: Path, *arguments: str) -> procs.ProcessInfo:
    pid = procs.start_detached(
        arguments, log=folder / "logs" / "x.log", cwd=folder, environ={"LANG": "C"}
    )
    found = procs.look_up(pid)
    assert found is not None
    return found


@pytest.mark.process
def test_a_detached_process_is_found_stopped_and_gone(tmp_path: Path) -> None:
    found = start(tmp_path, "/bin/sleep", "1234.5")
    assert (found.pid, ("/bin/sleep", "1234.5")) in list(procs.command_lines())
    assert 0 <= procs.age_s(found) < 60
    assert procs.terminate([found], grace_s=5) == []
    assert procs.look_up(found.pid) is None
    assert not procs.send_signal(found, signal.SIGTERM)


@pytest.mark.process
def test_a_paused_process_follows_sigterm_and_a_deaf_one_is_killed(tmp_path: Path) -> None:
    paused = start(tmp_path, "/bin/sleep", "1234.6")
    procs.send_signal(paused, signal.SIGSTOP)
    assert procs.terminate([paused], grace_s=5) == []
    deaf = start(tmp_path, sys.executable, "-c", DEAF)
    ends = time.monotonic() + 10
    while "ready" not in (tmp_path / "logs" / "x.log").read_text():
        assert time.monotonic() < ends
        time.sleep(0.01)
    assert procs.terminate([deaf], grace_s=0.2) == [deaf]
    assert procs.look_up(deaf.pid) is None


@pytest.mark.process
def test_a_process_is_gone_only_with_its_last_thread(tmp_path: Path) -> None:
    """Until then, it may still listen on a port that the next program needs."""
    found = start(tmp_path, sys.executable, "-c", HEADLESS)
    (tmp_path / "found").touch()
    stat = Path(f"/proc/{found.pid}/stat")
    ends = time.monotonic() + 10
    while ") Z " not in stat.read_text():
        assert time.monotonic() < ends
        time.sleep(0.01)
    assert procs.wait_for_exit([found], 0.05) == [found]
    # Such a process can still be killed.
    os.kill(found.pid, signal.SIGKILL)
    assert procs.wait_for_exit([found], 10) == []


# Its first thread ends once the process was found, and another goes on.
HEADLESS = """
import ctypes, os, threading, time
threading.Thread(target=time.sleep, args=(100,)).start()
while not os.path.exists("found"):
    time.sleep(0.01)
ctypes.CDLL(None).pthread_exit(None)
"""
DEAF = """
import signal, time
signal.signal(signal.SIGTERM, signal.SIG_IGN)
print("ready", flush=True)
time.sleep(100)
"""


@pytest.mark.process
def test_a_reused_pid_is_left_alone(tmp_path: Path) -> None:
    found = start(tmp_path, "/bin/sleep", "1234.7")
    earlier = found._replace(start_ticks=found.start_ticks - 1)
    assert not procs.send_signal(earlier, signal.SIGKILL)
    assert procs.wait_for_exit([earlier], 1) == []
    assert procs.look_up(found.pid) is not None
    procs.terminate([found], grace_s=5)


@pytest.fixture
def of(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> home.Home:
    monkeypatch.setenv("SKEP_HOME", str(tmp_path))
    return home.Home("demo")


def test_a_cluster_is_planned_once(of: home.Home) -> None:
    with local.open_cluster(of, core.ClusterOptions(1, 2)) as first:
        pass
    with local.open_cluster(of, core.ClusterOptions(None, 2)) as second:
        pass
    assert first == second == of.require()
    assert [state.running for state in processes.states(of, first)] == [None] * 5
    assert (of.directory / "nodes/w2/agent.json").stat().st_mode & 0o777 == 0o600
    with (
        pytest.raises(OperationError, match=r"was created with --managers 1; omit --managers"),
        local.open_cluster(of, core.ClusterOptions(3, None)),
    ):
        pass


def test_two_clusters_get_two_blocks(of: home.Home) -> None:
    with (
        local.open_cluster(of, core.ClusterOptions(1, 0)) as one,
        local.open_cluster(home.Home("other"), core.ClusterOptions(1, 0)) as other,
    ):
        assert one.block != other.block


def test_a_block_that_another_command_is_about_to_use_is_passed_over(of: home.Home) -> None:
    with local.open_cluster(of, core.ClusterOptions(1, 0)) as cluster:
        pass
    with home.reserve_block(cluster.block) as is_free:
        assert is_free
        with home.reserve_block(cluster.block) as is_free_too:
            assert not is_free_too
        with (
            pytest.raises(OperationError, match=r"are in use by another cluster"),
            local.open_cluster(of, core.ClusterOptions(1, 0)),
        ):
            pass


def test_one_command_at_a_time(of: home.Home) -> None:
    with of.locked(), pytest.raises(OperationError, match="another skep command"), of.locked():
        pass


def test_a_lock_leaves_nothing_behind(of: home.Home, tmp_path: Path) -> None:
    with of.locked():
        assert [path.name for path in tmp_path.iterdir()] == [".demo.lock"]
        with pytest.raises(OperationError, match="another skep command"), of.locked():
            pass
        # Who is refused removes nothing.
        assert (tmp_path / ".demo.lock").exists()
    assert list(tmp_path.iterdir()) == []
    with pytest.raises(Rejected), of.locked(), local.open_cluster(of, core.ClusterOptions(0, 0)):
        pass
    assert list(tmp_path.iterdir()) == []


def test_a_lock_on_a_file_that_was_removed_meanwhile_is_none(
    of: home.Home, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    real = fcntl.flock
    late: list[int] = []

    def flock(fd: int, how: int) -> None:
        if not late:
            # Between our opening the file and our locking it, its holder ends and another begins.
            late.append(fd)
            (tmp_path / ".demo.lock").unlink()
            (tmp_path / ".demo.lock").touch()
        real(fd, how)

    monkeypatch.setattr(fcntl, "flock", flock)
    with of.locked(), pytest.raises(OperationError, match="another skep command"), of.locked():
        pass
    assert late


def test_what_is_not_there(of: home.Home) -> None:
    with pytest.raises(OperationError, match="cluster 'demo' not found"):
        of.require()
    of.directory.mkdir()
    (of.directory / "cluster.json").write_text("{}")
    with pytest.raises(OperationError, match=r"cluster\.json: invalid cluster file"):
        of.require()
    with pytest.raises(OperationError, match="invalid cluster name"):
        home.Home("../x")


def test_the_last_words_of_a_process(of: home.Home) -> None:
    with local.open_cluster(of, core.ClusterOptions(1, 0)) as cluster:
        process = core.processes(cluster)[0]
    assert processes.last_log_line(of, process) == ""
    of.logs.mkdir()
    of.log_path(process).write_text("x" * 9000 + "\nlast one \n\n")
    assert processes.last_log_line(of, process) == "last one"
    with pytest.raises(OperationError, match=r"m1 has exited: last one; see .*m1\.log"):
        processes.check_alive(of, cluster)


@pytest.mark.process
def test_going_down_says_whose_tasks_take_long(
    of: home.Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    with local.open_cluster(of, core.ClusterOptions(1, 3)) as cluster:
        pass
    for name in ("w1", "w2"):
        (of.directory / "nodes" / name / "tasks").mkdir()
    real = subprocess.Popen

    def purge(arguments: tuple[str, ...], **options: Any) -> subprocess.Popen[str]:
        quick = "w1" in arguments[-1]
        return real(("/bin/sleep", "0" if quick else "0.8"), **options)

    monkeypatch.setattr(subprocess, "Popen", purge)
    monkeypatch.setattr(procs, "SLOW_S", 0.4)
    output: list[str] = []
    local.tear_down(of, cluster, output.append)
    assert output == ["waiting for tasks on w2 to stop (up to their stop grace period)"]
    assert not of.directory.exists()


@pytest.mark.process
def test_a_cluster_whose_folder_was_deleted_can_be_ended(tmp_path: Path) -> None:
    folder = tmp_path / "lab"
    script = "setsid sleep 1234.8 & echo $! >pid; wait"
    task = start(tmp_path, "/bin/sh", "-c", script, f"{folder}/nodes/w1/tasks/t1/run.sh")
    ends = time.monotonic() + 10
    while not (tmp_path / "pid").exists() or not (tmp_path / "pid").read_text():
        assert time.monotonic() < ends
        time.sleep(0.01)
    program = procs.look_up(int((tmp_path / "pid").read_text()))
    assert program is not None
    # Somebody's editor is no process of the cluster's.
    command = ("/bin/sh", "-c", "read line", f"{folder}/nodes/w1/agent.json")
    editor = subprocess.Popen(command, stdin=subprocess.PIPE)
    try:
        assert orphans.terminate(folder, grace_s=5) == 2
        assert procs.wait_for_exit([task, program], 0) == []
        assert editor.poll() is None
        assert orphans.terminate(folder, grace_s=5) == 0
    finally:
        editor.communicate()


@pytest.mark.process
def test_programs_run_side_by_side(tmp_path: Path) -> None:
    # Each waits until the other has opened the pipe.
    os.mkfifo(tmp_path / "pipe")
    reads = f"cat {tmp_path}/pipe; echo why >&2; exit 3"
    commands = [("/bin/sh", "-c", reads), ("/bin/sh", "-c", f"echo first >{tmp_path}/pipe")]
    first, second = procs.run_parallel(commands, timeout_s=60.0)
    assert (first.returncode, first.stdout, procs.last_error_line(first)) == (3, "first\n", "why")
    assert second.returncode == 0
    assert procs.run_parallel((), timeout_s=1.0) == []


def test_slow_programs_are_reported_and_killed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(procs, "SLOW_S", 0.1)
    slow: list[int] = []
    commands = [("/bin/sleep", "1234.7")]
    (done,) = procs.run_parallel(commands, timeout_s=0.5, on_slow=slow.append)
    assert (done.returncode, procs.last_error_line(done)) == (-9, "no error output")
    assert slow == [0]
