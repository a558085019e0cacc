"""Tests for starting tasks through `skep.worker.launcher` when the agent is restricted."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import resource
import signal
import socket
import struct
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec
import pytest

from skep.domain.messages.execution import ExecSpec, VolumeAction
from skep.domain.spec.service import HealthCheck
from skep.runtime.rejections import LINES_LIMIT
from skep.worker.adapters.namespace_socket import create_socket_in
from skep.worker.engine.process.adapters.host import find_tools
from skep.worker.engine.process.adapters.prepare import TaskDefaults
from skep.worker.engine.process.adapters.programs import Program, start
from skep.worker.storage.adapters.storage import Storage
from skep.worker.storage.core.driver import DriverPlaces
from skep.worker.volumes.adapters.operations import VolumeOperations
from tests.support import netns
from tests.support.deploy_files import read_unit
from tests.unit.worker.engine.process.adapters.harness import Harness, new_env, run_with_harness
from tests.unit.worker.engine.process.adapters.launching import (
    SLEEP,
    T1,
    Launcher,
    ended,
    life_of_a_task,
)
from tests.unit.worker.volume_jobs import import_archive, read_until_exit, volume_job

pytestmark = [pytest.mark.slow, pytest.mark.process]


@pytest.fixture
def launcher(tmp_path: Path) -> Iterator[Launcher]:
    with contextlib.closing(Launcher(tmp_path)) as instance:
        yield instance


def test_task_does_not_inherit_agent_restrictions(tmp_path: Path, launcher: Launcher) -> None:
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)

    async def body(harness: Harness) -> None:
        resource.setrlimit(resource.RLIMIT_NOFILE, (limits[0] - 1, limits[1]))
        await harness.run("t1", "sh", "-c", "ulimit -n; umask; exit 7")
        assert (await harness.engine.wait(T1)).exit_code == 7
        assert harness.output("t1") == f"{limits[0]}\n0022\n"

    try:
        run_with_harness(tmp_path / "tasks", body, TaskDefaults(launcher=launcher.path))
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)


def test_probe_and_exec_exit_codes(tmp_path: Path, launcher: Launcher) -> None:
    async def body(harness: Harness) -> None:
        await harness.run("t1", *SLEEP)
        for line, problem in (("exit 0", None), ("exit 3", "exit code 3")):
            test = HealthCheck(test=("CMD-SHELL", line))
            assert await harness.engine.probe(T1, test) == problem
        test = HealthCheck(test=("CMD-SHELL", "kill -9 $$"))
        assert await harness.engine.probe(T1, test) == "killed by a signal"
        for line, code in (("exit 4", 4), ("kill -9 $$", 137)):
            for is_tty in (False, True):
                spec = ExecSpec(argv=("sh", "-c", f"printf x; {line}"), is_tty=is_tty)
                assert await ended(await harness.engine.exec(T1, spec)) == (b"x", code)

    run_with_harness(tmp_path / "tasks", body, TaskDefaults(launcher=launcher.path))


def test_task_survives_launcher_and_agent_restarts(tmp_path: Path, launcher: Launcher) -> None:
    async def body(harness: Harness) -> None:
        await harness.run("t1", *SLEEP)
        started = await harness.engine.start(T1)
        spec = ExecSpec(argv=("sh", "-c", "read -r line; exit 5"), has_input=True)
        execution = await harness.engine.exec(T1, spec)
        launcher.stop()
        await execution.send(b"go\n")
        assert await ended(execution) == (b"", 5)
        launcher.start()
        await harness.restart()
        assert await harness.engine.start(T1) == started
        await harness.engine.stop(T1)
        assert (await harness.engine.wait(T1)).exit_code == 143

    run_with_harness(tmp_path / "tasks", body, TaskDefaults(launcher=launcher.path))


@pytest.mark.host("root")
def test_agent_works_with_capabilities_of_systemd_unit(
    tmp_path: Path, world_writable_dir: Path, launcher: Launcher
) -> None:
    names = read_unit("skep-agent")["Service"]["CapabilityBoundingSet"].lower().split()
    bounds = ",".join(("-all", *(f"+{name.removeprefix('cap_')}" for name in names)))
    script = (
        "from pathlib import Path\n"
        "from sys import argv\n"
        f"from {life_of_a_task.__module__} import life_of_a_task\n"
        "life_of_a_task(Path(argv[1]), Path(argv[2]), argv[3])\n"
    )
    restricted = ("setpriv", "--no-new-privs", f"--bounding-set={bounds}", sys.executable)
    arguments = (tmp_path, world_writable_dir / "volume", launcher.path)
    subprocess.run((*restricted, "-c", script, *arguments), check=True)


@pytest.mark.host("root")
def test_restore_preserves_setuid_bit(tmp_path: Path, launcher: Launcher) -> None:
    (tmp_path / "volumes/data").mkdir(parents=True)
    program = tmp_path / "volumes/data/program"

    async def body() -> None:
        storage = Storage(DriverPlaces(str(tmp_path), str(tmp_path)))
        volumes = VolumeOperations(new_env(), storage, {}, launcher.path)
        program.touch()
        program.chmod(0o4755)
        archive, _ = await read_until_exit(await volumes.start(volume_job(VolumeAction.EXPORT)))
        program.unlink()
        await import_archive(tmp_path, archive, launcher.path)
        assert program.stat().st_mode & 0o7777 == 0o4755

    asyncio.run(body())


def test_idle_launcher_exits_and_its_process_still_reports(launcher: Launcher) -> None:
    launcher.stop()
    # As with socket activation, the request is already waiting when the launcher starts.
    with ThreadPoolExecutor(1) as thread:
        starting = thread.submit(
            start, launcher.path, Program(argv=("/bin/sleep", "600")), (0, 1, 2)
        )
        launcher.await_request()
        launcher.start("--idle-timeout", "0.01")
        process = starting.result()
    try:
        assert launcher.wait() == 0
    finally:
        os.kill(process.pid, signal.SIGTERM)
    assert process.reap() == -signal.SIGTERM


def test_start_fails_without_launcher(tmp_path: Path) -> None:
    missing_socket = tmp_path / "launcher.sock"
    with pytest.raises(OSError, match=f"no response from skep-launcher at {missing_socket}"):
        start(str(missing_socket), Program(argv=("true",)), (0, 1, 2))


def test_launcher_rejects_unknown_fields(launcher: Launcher) -> None:
    """The launcher may be from an earlier release while the node is being upgraded."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(launcher.path)
        message = msgspec.msgpack.encode({"argv": ["true"], "newer": True})
        socket.send_fds(connection, [struct.pack("!I", len(message))], (0, 1, 2))
        connection.sendall(message)
        assert connection.recv(8) == struct.pack("!II", errno.EINVAL, 0)


def test_malformed_requests_are_rejected_and_logged_at_a_limited_rate(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    with contextlib.closing(Launcher(tmp_path)) as launcher:
        for data in (b"\0", b"\xff" * 4, b"\0\0\0\1\xc1") * 4:
            with socket.socket(socket.AF_UNIX) as connection:
                connection.connect(launcher.path)
                connection.sendall(data)
                assert connection.recv(8) == struct.pack("!II", errno.EINVAL, 0)
        for program, files in (
            (Program(argv=()), (0, 1, 2)),
            (Program(argv=("a\0",)), (0, 1, 2)),
            (Program(argv=("true",), umask=1 << 40), (0, 1, 2)),
            (Program(argv=("true",)), (0,)),
        ):
            with pytest.raises(OSError, match="Invalid argument"):
                start(launcher.path, program, files)
        assert start(launcher.path, Program(argv=("/bin/true",)), (0, 1, 2)).reap() == 0
    lines = capfd.readouterr().err.splitlines()
    assert ["request rejected" in line for line in lines] == [True] * LINES_LIMIT


def test_missing_executable_raises_file_not_found(launcher: Launcher) -> None:
    with pytest.raises(FileNotFoundError):
        start(launcher.path, Program(argv=("/no/such/program",)), (0, 1, 2))


def test_exit_code_is_reported_on_full_disk(tmp_path: Path, launcher: Launcher) -> None:
    """The shim cannot write the exit file."""

    async def body(harness: Harness) -> None:
        full = tmp_path / "full"
        await harness.run("t1", "sh", "-c", f"until test -e {full}; do sleep 0.01; done; exit 6")
        (harness.root / "t1/exit").symlink_to("/dev/full")
        full.touch()
        exit_ = await harness.engine.wait(T1)
        assert (exit_.exit_code, exit_.reason) == (6, "")

    run_with_harness(tmp_path / "tasks", body, TaskDefaults(launcher=launcher.path))


@netns.needs_namespaces()
def test_socket_for_port_forwarding_is_created_through_the_launcher(launcher: Launcher) -> None:
    command = ("unshare", "--net", "sh", "-c", "echo; cat")
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as task:
        assert task.stdout is not None
        task.stdout.readline()
        tools, path = find_tools(launcher.path), Path(f"/proc/{task.pid}/ns/net")
        with create_socket_in(tools, path.open("rb"), socket.AF_INET) as created:
            # The new namespace has no routes, not even to its loopback address.
            assert created.connect_ex(("127.0.0.1", 1)) == errno.ENETUNREACH
        with open(os.devnull, "rb") as other, pytest.raises(PermissionError):
            create_socket_in(tools, other, socket.AF_INET)
