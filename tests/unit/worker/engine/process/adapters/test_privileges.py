"""Tests that a task's user cannot gain extra privileges. Each test uses a harmless probe."""

from __future__ import annotations

import ctypes
import os
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from skep.domain.base import Pairs, TaskId
from skep.domain.messages.execution import ExecSpec
from skep.domain.rows.objects import TASK_UIDS
from skep.domain.spec.service import HealthCheck
from skep.errors import Rejected
from skep.worker.engine.process.adapters import users
from skep.worker.engine.protocol import Execution
from tests.unit.worker.engine.process.adapters.harness import (
    NODE,
    Harness,
    assignment,
    eventually,
    run_with_harness,
)

pytestmark = [
    pytest.mark.process,
    pytest.mark.host("root"),
]

T1 = TaskId("t1")
NOBODY = 65534
SHOP, BANK = TASK_UIDS[0], TASK_UIDS[1]


async def run_task(harness: Harness, env: Pairs) -> None:
    await harness.run("t1", "sleep", "0", env=env, user="nobody")
    await harness.engine.wait(T1)


async def probe_task(harness: Harness, env: Pairs) -> None:
    await harness.run("t1", "sleep", "1000", env=env, user="nobody")
    await harness.engine.probe(T1, HealthCheck(test=("CMD", "true")))


async def exec_in_task(harness: Harness, env: Pairs, *, is_tty: bool = False) -> None:
    await harness.run("t1", "sleep", "1000", user="nobody")
    await read_output(
        await harness.engine.exec(T1, ExecSpec(argv=("true",), env=env, is_tty=is_tty))
    )


async def exec_with_tty(harness: Harness, env: Pairs) -> None:
    await exec_in_task(harness, env, is_tty=True)


async def read_output(execution: Execution) -> bytes:
    output = b""
    while (part := await execution.receive()).exit_code is None:
        output += part.data
    await execution.close()
    return output


@pytest.mark.parametrize("use", [run_task, probe_task, exec_in_task, exec_with_tty])
def test_task_environment_does_not_affect_root_processes(
    tmp_path: Path, world_writable_dir: Path, use: Callable[[Harness, Pairs], Awaitable[None]]
) -> None:
    """Both the dynamic loader and the scripts in PATH write files that reveal their user."""
    programs = world_writable_dir / "bin"
    programs.mkdir()
    for name in ("setsid", "setpriv", "mount", "unshare", "sh", "env"):
        program = programs / name
        program.write_text(f"#!/bin/sh\n: >{world_writable_dir}/{name}\n")
        program.chmod(0o755)
    env = (
        ("LD_DEBUG", "libs"),
        ("LD_DEBUG_OUTPUT", f"{world_writable_dir}/loader"),
        ("PATH", f"{programs}:/usr/bin:/bin"),
    )
    run_with_harness(tmp_path, lambda harness: _run(use, harness, env))
    written = [path for path in world_writable_dir.iterdir() if path != programs]
    assert written
    assert {path.stat().st_uid for path in written} == {NOBODY}


async def _run(
    use: Callable[[Harness, Pairs], Awaitable[None]], harness: Harness, env: Pairs
) -> None:
    await use(harness, env)


def test_task_cannot_start_in_inaccessible_directory(
    tmp_path: Path, world_writable_dir: Path
) -> None:
    """The files in another stack's volume are readable by any process that can reach them."""
    inner = world_writable_dir / "closed" / "inner"
    inner.mkdir(parents=True)
    inner.parent.chmod(0o700)
    (inner / "file").write_text("secret")

    async def body(harness: Harness) -> None:
        with pytest.raises(Rejected, match="not accessible to uid"):
            await harness.run("t1", "cat", "file", user="nobody", working_dir=str(inner))
        # The directory becomes inaccessible only after the task is prepared.
        inner.parent.chmod(0o755)
        task = assignment("t1", "cat", "file", user="nobody", working_dir=str(inner))
        await harness.engine.prepare(task, NODE)
        inner.parent.chmod(0o700)
        await harness.engine.start(T1)
        assert (await harness.engine.wait(T1)).exit_code == 125
        await harness.run("t2", "sleep", "1000", user="nobody")
        spec = ExecSpec(argv=("cat", "file"), working_dir=str(inner))
        assert b"can't cd" in await read_output(await harness.engine.exec(TaskId("t2"), spec))
        assert harness.output("t1") == ""

    run_with_harness(tmp_path / "tasks", body)


def test_tasks_of_different_stacks_run_as_different_users(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        await harness.run(
            "bank", "sleep", "1000", env=(("KEY", "s3cret"),), user="nobody", uid=BANK
        )
        bank = harness.main("bank").pid
        await eventually(lambda: b"s3cret" in Path(f"/proc/{bank}/environ").read_bytes())
        line = f"id -u; id -g; id -G; id -un; id -gn; cat /proc/{bank}/cmdline; kill {bank}"
        await harness.run("shop", "sh", "-c", line, user="nobody", uid=SHOP)
        assert (await harness.engine.wait(TaskId("shop"))).exit_code != 0
        assert harness.output("shop").split() == [*3 * [str(SHOP)], "nobody", "nobody"]
        assert Path(f"/proc/{bank}/cmdline").read_text() == "sleep\x001000\x00"
        assert f"cat: /proc/{bank}/cmdline: No such file" in harness.output("shop", "stderr")
        # Health checks and exec commands run as the same user.
        line = "id -u; for each in /proc/[0-9]*; do read name <$each/comm; echo $name; done"
        spec = ExecSpec(argv=("sh", "-c", line))
        uid, *names = (
            (await read_output(await harness.engine.exec(TaskId("bank"), spec))).decode().split()
        )
        assert uid == str(BANK)
        assert set(names) == {"sh", "sleep"}
        test = HealthCheck(test=("CMD-SHELL", "kill -0 $(pidof sleep) && test $(id -u) -gt 65534"))
        assert await harness.engine.probe(TaskId("bank"), test) is None

    run_with_harness(tmp_path, body)


def test_admins_may_name_any_user(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        for user, uid in (("daemon", 1), ("0", 0), ("nobody:daemon", NOBODY)):
            task_id = await harness.run(user.replace(":", ""), "id", "-u", user=user, uid=SHOP)
            await harness.engine.wait(task_id)
            assert harness.output(task_id) == f"{uid}\n"

    run_with_harness(tmp_path, body)


def test_uid_outside_user_namespace_map_is_detected(tmp_path: Path) -> None:
    (tmp_path / "map").write_text("         0     100000      65536\n")
    assert users.is_mapped(NOBODY, tmp_path / "map")
    assert not users.is_mapped(SHOP, tmp_path / "map")
    assert users.is_mapped(SHOP)


def test_all_processes_of_stack_task_exit_with_main_process(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        # An orphan in a new session could not be found otherwise.
        line = "setsid sleep 1000 & sleep 0.1; echo $!"
        env = (("BENCH", str(tmp_path)),)
        await harness.run("t1", "sh", "-c", line, env=env, user="nobody", uid=SHOP)
        assert (await harness.engine.wait(T1)).exit_code == 0
        assert harness.alive() == []

    run_with_harness(tmp_path, body)


def test_stack_task_is_stopped_by_its_stop_signal(tmp_path: Path) -> None:
    """The signal would be ignored if the task were PID 1 in its namespace."""

    async def body(harness: Harness) -> None:
        await harness.run("t1", "sleep", "1000", user="nobody", uid=SHOP)
        await harness.engine.stop(T1)
        assert (await harness.engine.wait(T1)).exit_code == 143
        await harness.run("t2", "sh", "-c", "exit 7", user="nobody", uid=SHOP)
        await harness.restart()
        assert (await harness.engine.wait(TaskId("t2"))).exit_code == 7

    run_with_harness(tmp_path, body)


KEYS = """
import ctypes, sys
libc, session = ctypes.CDLL(None), -3
add_key, keyctl, join, search = (248, 250, 1, 10)
if sys.argv[1] == "add":
    print(libc.syscall(add_key, b"user", b"probe", b"x", 1, session) > 0)
else:
    print(libc.syscall(keyctl, search, session, b"user", b"probe", 0) > 0)
"""


@pytest.mark.skipif(
    os.uname().machine != "x86_64", reason="system call numbers are specific to x86_64"
)
def test_tasks_do_not_share_session_keyring(tmp_path: Path) -> None:
    """As a systemd service, the agent has a session keyring that its children would inherit."""

    async def body(harness: Harness) -> None:
        if ctypes.CDLL(None).syscall(250, 1, None) < 0:
            pytest.skip("this kernel does not support keyrings")
        for task_id, uid, action in (("bank", BANK, "add"), ("shop", SHOP, "find")):
            line = ("python3", "-c", KEYS, action)
            await harness.run(task_id, *line, user="nobody", uid=uid)
            await harness.engine.wait(TaskId(task_id))
        assert (harness.output("bank"), harness.output("shop")) == ("True\n", "False\n")

    run_with_harness(tmp_path, body)
