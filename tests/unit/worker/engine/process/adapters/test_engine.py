"""Tests for the process engine, using real processes."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
from pathlib import Path

import pytest
import uvloop

from skep.domain.base import SECOND_NS, TaskId, replace
from skep.domain.spec.service import HealthCheck
from skep.domain.spec.stopping import StopPolicy
from skep.errors import Rejected
from skep.worker.engine.core.exits import describe_exit
from skep.worker.engine.process.adapters import proc, shim
from skep.worker.engine.process.adapters.engine import ProcessEngine
from skep.worker.engine.protocol import ExistingState
from tests.support.suspended import suspend
from tests.unit.worker.engine.process.adapters.harness import (
    DEADLINE_S,
    GROUP,
    NODE,
    Harness,
    assignment,
    eventually,
    new_env,
    open_harness,
    run_with_harness,
)

pytestmark = [pytest.mark.slow, pytest.mark.process]

T1 = TaskId("t1")
# Ignores SIGTERM and starts two children that also ignore it, one in a separate process group.
IGNORES_SIGTERM = """\
trap '' TERM
sleep 1000 &
/usr/bin/python3 -I -S -c 'import os,time; os.setpgid(0,0); print("up", flush=True); time.sleep(1e3)' &
wait
wait
"""  # noqa: E501


@pytest.mark.parametrize(
    ("line", "code", "reason"),
    [
        ("exit 0", 0, ""),
        ("exit 3", 3, "exit code 3"),
        ("kill -KILL $$", 137, "killed by signal 9 (SIGKILL)"),
        ("kill -INT $$", 130, "killed by signal 2 (SIGINT)"),
        ("kill -SEGV $$", 139, "killed by signal 11 (SIGSEGV)"),
    ],
)
def test_exit_codes(tmp_path: Path, line: str, code: int, reason: str) -> None:
    async def body(harness: Harness) -> None:
        await harness.run("t1", "sh", "-c", line)
        exit_ = await harness.engine.wait(T1)
        assert (exit_.exit_code, exit_.reason, describe_exit(code)) == (code, "", reason)
        assert exit_ == await harness.engine.wait(T1)

    run_with_harness(tmp_path, body)


def test_environment_output_and_templates(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        unusual_env = (
            ("PWD", "/there"),
            ("_skep_code", "9"),
            ("a.b", "x  'y'\n"),
            ("w", "{{.Task.Slot}}"),
        )
        await harness.run("t1", "env", "-0", env=unusual_env)
        await harness.engine.wait(T1)
        assert dict(e.partition("=")[::2] for e in harness.output("t1").split("\0") if e) == {
            "HOME": os.path.expanduser("~root") if os.geteuid() == 0 else os.environ["HOME"],
            "PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
            "SKEP_NODE_NAME": "n1",
            "SKEP_SERVICE_NAME": "web",
            "SKEP_TASK_ADDRESS": "127.9.16.1",
            "SKEP_TASK_ID": "t1",
            "SKEP_TASK_SLOT": "3",
            "w": "3",
            **dict(unusual_env[:3]),
        }
        await harness.run("t2", "sh", "-c", "pwd; echo no >&2", working_dir=str(tmp_path))
        await harness.engine.wait(TaskId("t2"))
        assert harness.output("t2") == f"{tmp_path}\n"
        assert harness.output("t2", "stderr") == "no\n"

    run_with_harness(tmp_path, body)


def test_task_is_stopped_with_its_stop_signal(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        for name in ("SIGTERM", "SIGINT", "SIGQUIT", "SIGUSR1"):
            task_id = TaskId(name)
            line = f"trap 'exit 7' {name[3:]}; echo up; while :; do sleep 0.01; done"
            await harness.run(name, "sh", "-c", line, stop_signal=name)
            await eventually(lambda: "up" in harness.output(name))  # noqa: B023
            await harness.engine.stop(task_id)
            assert (await harness.engine.wait(task_id)).exit_code == 7

    run_with_harness(tmp_path, body)


def test_all_processes_are_killed_after_grace_period(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        marked = (("BENCH", str(tmp_path)),)
        await harness.run("t1", "sh", "-c", IGNORES_SIGTERM, grace_s=0.2, env=marked)
        await eventually(lambda: "up" in harness.output("t1"))
        await eventually(lambda: len(harness.alive()) == 4)
        # Both calls share one stop and return when it completes.
        await asyncio.gather(harness.engine.stop(T1), harness.engine.stop(T1))
        assert harness.alive() == []
        assert (await harness.engine.wait(T1)).exit_code == 137

    run_with_harness(tmp_path, body)


def test_stop_uses_policy_passed_by_caller(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        line = "trap 'sleep 0.3; exit 7' INT; echo up; while :; do sleep 0.01; done"
        await harness.run("t1", "sh", "-c", line, grace_s=0.01)
        await eventually(lambda: "up" in harness.output("t1"))
        await harness.engine.stop(T1, StopPolicy(signal="SIGINT", grace_ns=60 * SECOND_NS))
        assert (await harness.engine.wait(T1)).exit_code == 7

    run_with_harness(tmp_path, body)


@pytest.mark.parametrize(
    ("policy", "exit_code"),
    [
        (StopPolicy(signal="SIGTERM", grace_ns=0), 137),
        (StopPolicy(signal="SIGINT", grace_ns=60 * SECOND_NS), 7),
    ],
)
def test_stop_in_progress_uses_latest_policy(
    tmp_path: Path, policy: StopPolicy, exit_code: int
) -> None:
    async def body(harness: Harness) -> None:
        line = "trap 'echo no' TERM; trap 'exit 7' INT; echo up; while :; do sleep 0.01; done"
        await harness.run("t1", "sh", "-c", line, grace_s=60.0)
        await eventually(lambda: "up" in harness.output("t1"))
        first = asyncio.ensure_future(harness.engine.stop(T1))
        await eventually(lambda: "no" in harness.output("t1"))
        await harness.engine.stop(T1, policy)
        await first
        assert (await harness.engine.wait(T1)).exit_code == exit_code

    run_with_harness(tmp_path, body)


def test_processes_that_a_command_leaves_behind_are_killed(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        marked = (("BENCH", str(tmp_path)),)
        line = IGNORES_SIGTERM.replace(
            "wait\nwait\n", "while ! [ -s /proc/self/fd/1 ]; do :; done\nexit 5"
        )
        await harness.run("t1", "sh", "-c", line, env=marked)
        assert (await harness.engine.wait(T1)).exit_code == 5
        assert harness.alive() == []

    run_with_harness(tmp_path, body)


def test_a_running_task_is_adopted(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        started = await _start_sleep_task(harness)
        await harness.restart()
        [existing] = await harness.engine.existing()
        assert (existing.state, existing.started, existing.exit) == (
            ExistingState.RUNNING,
            started,
            None,
        )
        assert await harness.engine.start(T1) == started
        waiting = asyncio.ensure_future(harness.engine.wait(T1))
        await harness.engine.stop(T1)
        assert (await waiting).exit_code == 143

    run_with_harness(tmp_path, body)


def test_task_that_exited_while_engine_was_down_is_adopted(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        gate = tmp_path / "gate"
        line = f"sleep 1000 & while ! [ -e {gate} ]; do sleep 0.01; done; exit 7"
        await harness.run("t1", "sh", "-c", line, env=(("BENCH", str(tmp_path)),))
        await harness.engine.close()
        gate.touch()
        await eventually(lambda: not shim.is_locked(tmp_path / "t1"))
        # The task's children are killed even when no agent is running.
        await eventually(lambda: harness.alive() == [])
        gate.unlink()
        await harness.restart()
        [existing] = await harness.engine.existing()
        assert existing.state is ExistingState.ENDED
        assert existing.exit is not None
        assert (existing.exit.exit_code, existing.exit.reason) == (7, "")

    run_with_harness(tmp_path, body)


@pytest.mark.parametrize("is_watched", [True, False])
def test_killing_shim_kills_task(tmp_path: Path, *, is_watched: bool) -> None:
    async def body(harness: Harness) -> None:
        await _start_sleep_task(harness, env=(("BENCH", str(tmp_path)),))
        shim_pid = harness.main("t1").shim_pid
        if not is_watched:
            await harness.engine.close()
        os.kill(shim_pid, signal.SIGKILL)
        if not is_watched:
            # The process may not have its environment yet.
            await eventually(lambda: len(harness.alive()) >= 1)
            await harness.restart()
        exit_ = await harness.engine.wait(T1)
        assert exit_.exit_code == 137
        assert f"its shim (pid {shim_pid}) was killed" in exit_.reason
        assert harness.alive() == []
        # The exit status is persisted across restarts.
        await harness.restart()
        assert await harness.engine.wait(T1) == exit_

    run_with_harness(tmp_path, body)


def test_a_suspended_shim_does_not_block_a_stop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("skep.worker.engine.adapters.stopping.KILL_DEADLINE_S", 0.2)

    async def body(harness: Harness) -> None:
        await _start_sleep_task(harness, grace_s=0.1)
        suspend(harness.main("t1").shim_pid)
        await harness.engine.stop(T1)
        assert (await harness.engine.wait(T1)).exit_code == 137

    run_with_harness(tmp_path, body)


def test_shim_survives_terminal_signals(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        await _start_sleep_task(harness)
        for number in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM):
            os.kill(harness.main("t1").shim_pid, number)
        await harness.engine.stop(T1)
        exit_ = await harness.engine.wait(T1)
        assert (exit_.exit_code, exit_.reason) == (143, "")

    run_with_harness(tmp_path, body)


def test_exit_reason_reports_node_restart(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        await _start_sleep_task(harness)
        main = harness.main("t1")
        await harness.engine.close()
        path = tmp_path / "t1" / "main"
        path.write_text(path.read_text().replace(main.boot_id, "another-boot"))
        await harness.restart()
        exit_ = await harness.engine.wait(T1)
        assert (exit_.exit_code, exit_.reason) == (
            137,
            "the node was restarted while the task was running",
        )
        # After a reboot the PID belongs to another process, which must not have been signaled.
        assert proc.signal_main(main, signal.SIGKILL)

    run_with_harness(tmp_path, body)


def test_task_is_started_at_most_once(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        line = "echo up; while ! [ -e gate ]; do sleep 0.01; done"
        await harness.engine.prepare(
            assignment("t1", "sh", "-c", line, working_dir=str(tmp_path)), NODE
        )
        other = Harness(tmp_path, harness.engine)
        harness.engine, first = _second_engine(harness), harness.engine
        starts = [engine.start(T1) for engine in (first, harness.engine) for _ in range(5)]
        assert len(set(await asyncio.gather(*starts))) == 1
        (tmp_path / "gate").touch()
        exits = {(await engine.wait(T1)).exit_code for engine in (first, harness.engine)}
        (tmp_path / "gate").unlink()
        assert exits == {0}
        await harness.engine.start(T1)
        await harness.engine.prepare(assignment("t1", "sh", "-c", "echo again"), NODE)
        await harness.engine.start(T1)
        assert other.output("t1") == "up\n"
        await first.close()

    run_with_harness(tmp_path, body)


def test_an_agent_may_die_while_a_shim_starts(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        # Use a slow shell, so that the takeover happens before the script runs.
        slow = tmp_path / "slow-sh"
        slow.write_text(
            f'#!/bin/sh\nwhile ! [ -e {tmp_path}/gate ]; do sleep 0.01; done\nexec /bin/sh "$@"\n'
        )
        slow.chmod(0o700)
        await harness.engine.prepare(assignment("t1", "sh", "-c", "echo up; exit 4"), NODE)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("skep.worker.engine.process.adapters.shim.SHELL_PATH", str(slow))
            starting = asyncio.ensure_future(harness.engine.start(T1))
            await eventually(lambda: (tmp_path / "t1" / "lock").exists())
            await asyncio.sleep(0)
            harness.engine, first = _second_engine(harness), harness.engine
            existing = asyncio.ensure_future(harness.engine.existing())
            again = asyncio.ensure_future(harness.engine.start(T1))
            (tmp_path / "gate").touch()
            await existing
            assert await again == await starting
        assert (await harness.engine.wait(T1)).exit_code == 4
        assert harness.output("t1") == "up\n"
        await first.wait(T1)
        await first.close()
        for name in ("gate", "slow-sh"):
            (tmp_path / name).unlink()

    run_with_harness(tmp_path, body)


def test_agent_killed_during_start_runs_task_exactly_once(tmp_path: Path) -> None:
    """Kill the agent at various points before, during, and after the start.

    The next agent must start the task if and only if it has never run.
    """
    agent = (
        "import asyncio, sys\n"
        "from pathlib import Path\n"
        "from skep.worker.engine.process.adapters.engine import ProcessEngine\n"
        "from tests.unit.worker.engine.process.adapters.harness import GROUP, new_env\n"
        "async def main():\n"
        "    engine = ProcessEngine(Path(sys.argv[1]), new_env(), GROUP)\n"
        "    await engine.existing()\n"
        "    print('ready', flush=True)\n"
        "    await engine.start('t1')\n"
        "    await asyncio.sleep(60)\n"
        "asyncio.run(main())\n"
    )

    async def body(harness: Harness) -> None:
        for delay_ms in (0, 1, 2, 3, 4, 6, 8, 12):
            await harness.engine.prepare(
                assignment("t1", "sh", "-c", "echo up; exec sleep 1000"), NODE
            )
            await harness.engine.close()
            process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-c", agent, str(tmp_path)), stdout=asyncio.subprocess.PIPE
            )
            assert process.stdout is not None
            assert await process.stdout.readline() == b"ready\n"
            await asyncio.sleep(delay_ms / 1000)
            process.kill()
            await process.wait()
            await harness.restart()
            [existing] = await harness.engine.existing()
            assert existing.state in (ExistingState.PREPARED, ExistingState.RUNNING)
            started = await harness.engine.start(T1)
            assert existing.started in (None, started)
            await eventually(lambda: harness.output("t1") != "")
            assert harness.output("t1") == "up\n"
            await harness.engine.stop(T1)
            await harness.engine.remove(T1)

    run_with_harness(tmp_path, body)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"command": ("no-such-program",)}, '"no-such-program" not found on this node in PATH'),
        ({"command": ("/etc/passwd",)}, '"/etc/passwd" not found on this node'),
        ({"working_dir": "/no/such/folder"}, 'working directory "/no/such/folder" not found'),
        ({"user": "no-such-user"}, 'user "no-such-user" not found'),
        ({"user": "0:no-such-group"}, 'group "no-such-group" not found'),
        ({"stop_signal": "NOPE"}, 'unknown signal "NOPE"'),
        ({"command": (), "image": "nginx"}, "choose a container `engine`"),
    ],
)
def test_invalid_tasks_are_rejected_by_prepare(
    tmp_path: Path, changes: dict[str, object], message: str
) -> None:
    async def body(harness: Harness) -> None:
        plan = assignment("t1", "true")
        spec = replace(
            plan.spec, task=replace(plan.spec.task, run=replace(plan.spec.task.run, **changes))
        )
        with pytest.raises(Rejected, match=message) as caught:
            await harness.engine.prepare(replace(plan, spec=spec), NODE)
        assert caught.value.field.startswith("spec.task.run.")
        assert list(tmp_path.iterdir()) == []

    run_with_harness(tmp_path, body)


def test_missing_interpreter_exits_with_127(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        program = tmp_path / "broken"
        program.write_text("#!/no/such/interpreter\n")
        program.chmod(0o700)
        await harness.run("t1", str(program))
        exit_ = await harness.engine.wait(T1)
        program.unlink()
        assert exit_.exit_code == 127
        assert f"exec: {program}: not found" in exit_.reason

    run_with_harness(tmp_path, body)


@pytest.mark.host("root")
def test_a_task_runs_as_its_user(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        for user, expected in [
            ("nobody", "65534 65534 65534 /nonexistent"),
            ("nobody:daemon", "65534 1 1 /nonexistent"),
            ("12345", "12345 0 0 /"),
            ("12345:54321", "12345 54321 54321 /"),
            ("0", "0 0 0 /root"),
        ]:
            task_id = TaskId(user.replace(":", "x"))
            line = 'echo $(id -u) $(id -g) $(id -G) "$HOME"; kill -9 $PPID'
            await harness.run(task_id, "sh", "-c", line if user != "0" else line[:-13], user=user)
            exit_ = await harness.engine.wait(task_id)
            assert harness.output(task_id) == expected + "\n"
            # The task cannot kill its shim, which runs as root.
            assert "shim" not in exit_.reason

    run_with_harness(tmp_path, body)


def test_signals_that_the_agent_ignores_are_not_ignored_by_its_tasks(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        engine = ProcessEngine(harness.root, new_env(), GROUP)
        await engine.prepare(assignment("t1", "grep", "SigIgn", "/proc/self/status"), NODE)
        await engine.start(T1)
        await engine.wait(T1)
        await engine.close()
        ignored = int(harness.output("t1").split()[1], 16)
        # The C library uses 32 and 33, and may leave them ignored.
        assert ignored & ~(0b11 << 31) == 0

    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        run_with_harness(tmp_path, body)
    finally:
        signal.signal(signal.SIGHUP, before)


@pytest.mark.host("root")
def test_a_task_of_another_user_can_reopen_its_output(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        await harness.run("t1", "sh", "-c", "echo one >>/dev/stdout", user="nobody")
        assert (await harness.engine.wait(T1)).exit_code == 0
        assert harness.output("t1") == "one\n"

    run_with_harness(tmp_path, body)


def test_task_starts_after_shim_failed_on_full_disk(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        await harness.engine.prepare(assignment("t1", "sh", "-c", "exit 6"), NODE)
        # An incomplete main file means that the command never ran.
        (tmp_path / "t1" / "main").write_text("1 77")
        (tmp_path / "t1" / "exit").write_text("1 125 -\n")
        await harness.restart()
        [existing] = await harness.engine.existing()
        assert existing.state is ExistingState.PREPARED
        await harness.engine.start(T1)
        assert (await harness.engine.wait(T1)).exit_code == 6

    run_with_harness(tmp_path, body)


def test_engine_works_on_uvloop(tmp_path: Path) -> None:
    async def run() -> None:
        async with open_harness(tmp_path) as harness:
            started = await _start_sleep_task(harness)
            assert await harness.engine.probe(T1, HealthCheck(test=("CMD", "true"))) is None
            await harness.restart()
            assert await harness.engine.start(T1) == started
            await harness.engine.stop(T1)
            assert (await harness.engine.wait(T1)).exit_code == 143

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(run())


def test_tasks_that_were_never_started(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        await harness.engine.prepare(assignment("t1", "true"), NODE)
        waiting = asyncio.ensure_future(harness.engine.wait(T1))
        await asyncio.sleep(0)
        await harness.engine.stop(T1)
        await harness.restart()
        [existing] = await harness.engine.existing()
        assert existing.state is ExistingState.PREPARED
        await harness.engine.remove(T1)
        await harness.engine.remove(T1)
        await harness.engine.stop(T1)
        assert await harness.engine.existing() == []
        with pytest.raises(Rejected, match="not been prepared"):
            await harness.engine.start(T1)
        waiting.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await waiting

    run_with_harness(tmp_path, body)


def test_remove_requires_stopped_task_and_cleans_up_leftovers(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        await _start_sleep_task(harness)
        with pytest.raises(Rejected, match="stop it first"):
            await harness.engine.remove(T1)
        await harness.engine.stop(T1)
        # Leftovers from a crash: an incomplete removal and a directory without a record.
        (tmp_path / ".removed-t2").mkdir()
        (tmp_path / "t3").mkdir()
        await harness.engine.remove(T1)
        assert await harness.engine.existing() == []
        assert list(tmp_path.iterdir()) == []

    run_with_harness(tmp_path, body)


def test_wait_and_start_can_be_canceled(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        await harness.engine.prepare(assignment("t1", "sleep", "1000"), NODE)
        starting = asyncio.ensure_future(harness.engine.start(T1))
        await asyncio.sleep(0)
        starting.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await starting
        await harness.engine.start(T1)
        waiting = asyncio.ensure_future(harness.engine.wait(T1))
        await asyncio.sleep(0)
        waiting.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await waiting
        os.kill(harness.main("t1").pid, signal.SIGKILL)
        async with asyncio.timeout(DEADLINE_S):
            assert (await harness.engine.wait(T1)).exit_code == 137

    run_with_harness(tmp_path, body)


def test_fifty_concurrent_tasks(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        names = [f"t{number}" for number in range(50)]
        await asyncio.gather(*(harness.run(n, "sh", "-c", "exit $SKEP_TASK_SLOT") for n in names))
        exits = await asyncio.gather(*(harness.engine.wait(TaskId(n)) for n in names))
        assert {exit_.exit_code for exit_ in exits} == {3}
        await asyncio.gather(*(harness.engine.remove(TaskId(n)) for n in names))
        assert list(tmp_path.iterdir()) == []

    run_with_harness(tmp_path, body)


async def _start_sleep_task(harness: Harness, **kwargs: object) -> object:
    await harness.run("t1", "sleep", "1000", **kwargs)
    return await harness.engine.start(T1)


def _second_engine(harness: Harness) -> ProcessEngine:
    return ProcessEngine(harness.root, new_env(), GROUP)
