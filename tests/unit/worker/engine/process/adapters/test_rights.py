"""Attempts of a task's user to get more rights than its task has, each with a harmless probe."""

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
from tests.unit.worker.engine.process.adapters.workbench import (
    NODE,
    Bench,
    assignment,
    eventually,
    on_bench,
)

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(os.geteuid() != 0, reason="only root can run tasks as others"),
]

T1 = TaskId("t1")
NOBODY = 65534
SHOP, BANK = TASK_UIDS[0], TASK_UIDS[1]


async def run_it(bench: Bench, env: Pairs) -> None:
    await bench.run("t1", "sleep", "0", env=env, user="nobody")
    await bench.engine.wait(T1)


async def probe_it(bench: Bench, env: Pairs) -> None:
    await bench.run("t1", "sleep", "1000", env=env, user="nobody")
    await bench.engine.probe(T1, HealthCheck(test=("CMD", "true")))


async def exec_in_it(bench: Bench, env: Pairs, *, is_tty: bool = False) -> None:
    await bench.run("t1", "sleep", "1000", user="nobody")
    await ended(await bench.engine.exec(T1, ExecSpec(argv=("true",), env=env, is_tty=is_tty)))


async def exec_on_a_terminal(bench: Bench, env: Pairs) -> None:
    await exec_in_it(bench, env, is_tty=True)


async def ended(execution: Execution) -> bytes:
    output = b""
    while (part := await execution.receive()).exit_code is None:
        output += part.data
    await execution.close()
    return output


@pytest.mark.parametrize("use", [run_it, probe_it, exec_in_it, exec_on_a_terminal])
def test_no_environment_reaches_what_root_runs(
    tmp_path: Path, open_folder: Path, use: Callable[[Bench, Pairs], Awaitable[None]]
) -> None:
    """The loader of each program writes a file, and a program in the search path does, too."""
    programs = open_folder / "bin"
    programs.mkdir()
    for name in ("setsid", "setpriv", "mount", "unshare", "sh", "env"):
        program = programs / name
        program.write_text(f"#!/bin/sh\n: >{open_folder}/{name}\n")
        program.chmod(0o755)
    env = (
        ("LD_DEBUG", "libs"),
        ("LD_DEBUG_OUTPUT", f"{open_folder}/loader"),
        ("PATH", f"{programs}:/usr/bin:/bin"),
    )
    on_bench(tmp_path, lambda bench: _run(use, bench, env))
    written = [path for path in open_folder.iterdir() if path != programs]
    assert written
    assert {path.stat().st_uid for path in written} == {NOBODY}


async def _run(use: Callable[[Bench, Pairs], Awaitable[None]], bench: Bench, env: Pairs) -> None:
    await use(bench, env)


def test_no_task_begins_in_a_folder_that_is_closed_to_it(tmp_path: Path, open_folder: Path) -> None:
    """Files of another stack's volume are open to all who get that far."""
    inner = open_folder / "closed" / "inner"
    inner.mkdir(parents=True)
    inner.parent.chmod(0o700)
    (inner / "file").write_text("secret")

    async def body(bench: Bench) -> None:
        with pytest.raises(Rejected, match="not accessible to uid"):
            await bench.run("t1", "cat", "file", user="nobody", working_dir=str(inner))
        # It is closed only after the preparation.
        inner.parent.chmod(0o755)
        task = assignment("t1", "cat", "file", user="nobody", working_dir=str(inner))
        await bench.engine.prepare(task, NODE)
        inner.parent.chmod(0o700)
        await bench.engine.start(T1)
        assert (await bench.engine.wait(T1)).exit_code == 125
        await bench.run("t2", "sleep", "1000", user="nobody")
        spec = ExecSpec(argv=("cat", "file"), working_dir=str(inner))
        assert b"can't cd" in await ended(await bench.engine.exec(TaskId("t2"), spec))
        assert bench.output("t1") == ""

    on_bench(tmp_path / "tasks", body)


def test_tasks_of_other_stacks_are_other_users(tmp_path: Path) -> None:
    async def body(bench: Bench) -> None:
        await bench.run("bank", "sleep", "1000", env=(("KEY", "s3cret"),), user="nobody", uid=BANK)
        bank = bench.main("bank").pid
        await eventually(lambda: b"s3cret" in Path(f"/proc/{bank}/environ").read_bytes())
        line = f"id -u; id -g; id -G; id -un; id -gn; cat /proc/{bank}/cmdline; kill {bank}"
        await bench.run("shop", "sh", "-c", line, user="nobody", uid=SHOP)
        assert (await bench.engine.wait(TaskId("shop"))).exit_code != 0
        assert bench.output("shop").split() == [*3 * [str(SHOP)], "nobody", "nobody"]
        assert Path(f"/proc/{bank}/cmdline").read_text() == "sleep\x001000\x00"
        assert f"cat: /proc/{bank}/cmdline: No such file" in bench.output("shop", "stderr")
        # Health tests and other programs are the same user.
        line = "id -u; for each in /proc/[0-9]*; do read name <$each/comm; echo $name; done"
        look = ExecSpec(argv=("sh", "-c", line))
        uid, *names = (await ended(await bench.engine.exec(TaskId("bank"), look))).decode().split()
        assert uid == str(BANK)
        assert set(names) == {"sh", "sleep"}
        test = HealthCheck(test=("CMD-SHELL", "kill -0 $(pidof sleep) && test $(id -u) -gt 65534"))
        assert await bench.engine.probe(TaskId("bank"), test) is None

    on_bench(tmp_path, body)


def test_admins_may_name_any_user(tmp_path: Path) -> None:
    async def body(bench: Bench) -> None:
        for user, uid in (("daemon", 1), ("0", 0), ("nobody:daemon", NOBODY)):
            task_id = await bench.run(user.replace(":", ""), "id", "-u", user=user, uid=SHOP)
            await bench.engine.wait(task_id)
            assert bench.output(task_id) == f"{uid}\n"

    on_bench(tmp_path, body)


def test_few_user_ids_may_be_there(tmp_path: Path) -> None:
    (tmp_path / "map").write_text("         0     100000      65536\n")
    assert users.is_mapped(NOBODY, tmp_path / "map")
    assert not users.is_mapped(SHOP, tmp_path / "map")
    assert users.is_mapped(SHOP)


def test_all_processes_of_a_stacks_task_end_with_its_first(tmp_path: Path) -> None:
    async def body(bench: Bench) -> None:
        # In a session of its own and without a parent, it couldn't be found.
        line = "setsid sleep 1000 & sleep 0.1; echo $!"
        env = (("BENCH", str(tmp_path)),)
        await bench.run("t1", "sh", "-c", line, env=env, user="nobody", uid=SHOP)
        assert (await bench.engine.wait(T1)).exit_code == 0
        assert bench.alive() == []

    on_bench(tmp_path, body)


def test_a_stacks_task_is_stopped_by_its_signal(tmp_path: Path) -> None:
    """The first process of a pid namespace would ignore it."""

    async def body(bench: Bench) -> None:
        await bench.run("t1", "sleep", "1000", user="nobody", uid=SHOP)
        await bench.engine.stop(T1)
        assert (await bench.engine.wait(T1)).exit_code == 143
        await bench.run("t2", "sh", "-c", "exit 7", user="nobody", uid=SHOP)
        await bench.restart()
        assert (await bench.engine.wait(TaskId("t2"))).exit_code == 7

    on_bench(tmp_path, body)


KEYS = """
import ctypes, sys
libc, session = ctypes.CDLL(None), -3
add_key, keyctl, join, search = (248, 250, 1, 10)
if sys.argv[1] == "add":
    print(libc.syscall(add_key, b"user", b"probe", b"x", 1, session) > 0)
else:
    print(libc.syscall(keyctl, search, session, b"user", b"probe", 0) > 0)
"""


@pytest.mark.skipif(os.uname().machine != "x86_64", reason="system calls have other numbers")
def test_tasks_find_no_keys_of_others(tmp_path: Path) -> None:
    """As a service of systemd, the agent has a session keyring, which its children inherit."""

    async def body(bench: Bench) -> None:
        if ctypes.CDLL(None).syscall(250, 1, None) < 0:
            pytest.skip("this kernel gives out no keys")
        for task_id, uid, what in (("bank", BANK, "add"), ("shop", SHOP, "find")):
            line = ("python3", "-c", KEYS, what)
            await bench.run(task_id, *line, user="nobody", uid=uid)
            await bench.engine.wait(TaskId(task_id))
        assert (bench.output("bank"), bench.output("shop")) == ("True\n", "False\n")

    on_bench(tmp_path, body)
