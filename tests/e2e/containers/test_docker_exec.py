"""Running commands and copying files in containers on a real Docker engine."""

from __future__ import annotations

import asyncio
import io
import os
import tarfile
from pathlib import Path

import pytest

from skep.domain.base import TaskId
from skep.domain.messages.execution import ExecSpec, TaskAction, TaskJob, TerminalSize
from skep.domain.messages.logs import LogStream
from skep.errors import Rejected
from skep.netproxy.kernel.bpf.adapters import cgroup
from skep.worker.engine.protocol import Execution
from tests.e2e.dockerbench import DEADLINE_S, NODE, Bench, assignment, docker, eventually, on_bench
from tests.support.dockerd import Dockerd
from tests.support.local_cluster import is_alive

__all__ = ["docker"]


T1 = TaskId("t1")
SLEEP = ("sleep", "1000")


async def collect_output(running: Execution) -> tuple[int | None, bytes, bytes]:
    """Read an execution to its end, and return its exit code, stdout and stderr."""
    parts = {stream: b"" for stream in LogStream}
    while (output := await running.receive()).exit_code is None:
        assert not output.problem
        parts[output.stream] += output.data
    await running.close()
    return output.exit_code, parts[LogStream.STDOUT], parts[LogStream.STDERR]


def test_exec_returns_output_and_exit_code(tmp_path: Path, docker: Dockerd) -> None:
    async def body(bench: Bench) -> None:
        await bench.run("t1", *SLEEP, env=(("WORD", "task"),))
        line = "echo $WORD $MORE; pwd; id -u; echo oops >&2; exit 7"
        spec = ExecSpec(
            argv=("sh", "-c", line), user="65534", working_dir="/tmp", env=(("MORE", "more"),)
        )
        result = await collect_output(await bench.engine.exec(T1, spec))
        assert result == (7, b"task more\n/tmp\n65534\n", b"oops\n")
        code, *streams = await collect_output(await bench.engine.exec(T1, ExecSpec(argv=("nope",))))
        assert code in (126, 127)
        assert b"nope" in b"".join(streams)

    on_bench(tmp_path, docker, body)


def test_exec_forwards_stdin_and_eof(tmp_path: Path, docker: Dockerd) -> None:
    async def body(bench: Bench) -> None:
        await bench.run("t1", *SLEEP)
        data = os.urandom(1 << 20)
        running = await bench.engine.exec(T1, ExecSpec(argv=("cat",), has_input=True))
        reading = asyncio.ensure_future(collect_output(running))
        await running.send(data)
        await running.end_input()
        code, stdout, _ = await reading
        assert code == 0
        assert stdout == data

    on_bench(tmp_path, docker, body)


def test_exec_ends_although_it_leaves_input_unread(tmp_path: Path, docker: Dockerd) -> None:
    async def body(bench: Bench) -> None:
        await bench.run("t1", *SLEEP)
        spec = ExecSpec(argv=("sh", "-c", "read line; head -c 250000 /dev/zero"), has_input=True)
        running = await bench.engine.exec(T1, spec)
        sending = asyncio.ensure_future(running.send(b"y\n" * (8 << 20)))
        size = 0
        async with asyncio.timeout(DEADLINE_S):
            while (output := await running.receive()).data:
                # Podman reports the unread input on stderr.
                size += len(output.data) if output.stream is LogStream.STDOUT else 0
            await sending
        await running.close()
        assert output.exit_code == 0
        # Podman itself may drop the end of the output; see docs/reference/limitations.md.
        assert size == 250_000 or docker.kind.is_podman

    on_bench(tmp_path, docker, body)


def test_exec_with_terminal(tmp_path: Path, docker: Dockerd) -> None:
    async def body(bench: Bench) -> None:
        await bench.run("t1", *SLEEP)
        size = TerminalSize(rows=33, columns=77)
        spec = ExecSpec(argv=("sh",), is_tty=True, has_input=True, size=size)
        running = await bench.engine.exec(T1, spec)
        await running.send(b"stty size; exit 5\n")
        code, stdout, _ = await collect_output(running)
        assert code == 5
        assert b"33 77" in stdout

    on_bench(tmp_path, docker, body)


def test_closing_exec_kills_its_process(tmp_path: Path, docker: Dockerd) -> None:
    async def body(bench: Bench) -> None:
        await bench.run("t1", *SLEEP)
        running = await bench.engine.exec(T1, ExecSpec(argv=("sh", "-c", "echo up; sleep 999")))
        assert (await running.receive()).data == b"up\n"
        top = docker.inspect("web.3.t1")
        pid = top["State"]["Pid"]
        before = children(pid)
        assert len(before) > 1
        await running.close()
        await eventually(lambda: len(children(pid)) < len(before))
        assert is_alive(pid)
        await running.close()

    on_bench(tmp_path, docker, body)


def archive(*members: tuple[str, str, bytes]) -> bytes:
    """Return a tar archive of (name, symlink target, content) members."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as tar:
        for name, target, content in members:
            info = tarfile.TarInfo(name)
            info.type = tarfile.SYMTYPE if target else tarfile.REGTYPE
            info.linkname, info.size = target, len(content)
            tar.addfile(info, io.BytesIO(content))
    return buffer.getvalue()


async def copy_in(bench: Bench, path: str, data: bytes) -> int | None:
    """Copy an archive into the task, and return 0 or the engine's HTTP status."""
    copying = bench.engine.start_operation(TaskJob(task="t1", action=TaskAction.WRITE, path=path))
    reading = asyncio.ensure_future(collect_output(copying))
    await copying.send(data)
    await copying.end_input()
    return (await reading)[0]


def test_copied_files_stay_inside_container(tmp_path: Path, docker: Dockerd) -> None:
    """Symlinks to host directories, in the container or in the archive, do not escape it."""
    outside = tmp_path / "outside"
    outside.mkdir()

    async def body(bench: Bench) -> None:
        await bench.run("t1", *SLEEP)
        inside = f"mkdir -p {outside} && ln -s {outside} /tmp/a && ln -s /../..{outside} /tmp/b"
        result = await collect_output(
            await bench.engine.exec(T1, ExecSpec(argv=("sh", "-c", inside)))
        )
        assert result == (0, b"", b"")
        for number, path in enumerate(("/tmp/a", "/tmp/b", f"/tmp/../../../..{outside}")):
            assert await copy_in(bench, path, archive((f"f{number}", "", b"hello"))) == 0
        tricky = archive(("c", str(outside), b""), ("c/f3", "", b"hello"))
        await copy_in(bench, "/tmp", tricky)
        # Podman creates the directory (findings/podman-archive-destination.sh).
        status = await copy_in(bench, "/nope", archive(("f", "", b"hello")))
        assert status == (0 if docker.kind.is_podman else 404)
        listing = await collect_output(
            await bench.engine.exec(T1, ExecSpec(argv=("ls", str(outside))))
        )
        assert {b"f0", b"f1", b"f2"} <= set(listing[1].split())

        job = TaskJob(task="t1", action=TaskAction.READ, path=f"{outside}/f0")
        code, stdout, _ = await collect_output(bench.engine.start_operation(job))
        assert code == 0
        assert b"hello" in stdout

    on_bench(tmp_path, docker, body)
    assert list(outside.iterdir()) == []


def test_processes_are_listed_without_environments(tmp_path: Path, docker: Dockerd) -> None:
    """Users who may only read logs can list processes, and an environment may contain secrets."""

    async def body(bench: Bench) -> None:
        await bench.run("t1", *SLEEP)

        async def list_processes(options: str) -> tuple[int | None, bytes]:
            job_options = (("ps_args", options),)
            job = TaskJob(task="t1", action=TaskAction.PROCESSES, options=job_options)
            output = await bench.engine.start_operation(job).receive()
            return output.exit_code, output.data

        for options in ("", "aux", "-o pid,args"):
            code, listing = await list_processes(options)
            assert code == 0
            assert b"sleep" in listing
        code, listing = await list_processes("auxe")
        assert code == 400, listing
        assert b"ps_args" in listing

    on_bench(tmp_path, docker, body)


def test_exec_in_stopped_task_is_rejected(tmp_path: Path, docker: Dockerd) -> None:
    async def body(bench: Bench) -> None:
        await bench.run("t1", "true")
        await bench.wait_for_exit("t1")
        with pytest.raises(Rejected, match="is not running"):
            await bench.engine.exec(T1, ExecSpec(argv=("true",)))

    on_bench(tmp_path, docker, body)


def children(pid: int) -> list[int]:
    """Return the processes in the same PID namespace as `pid`."""
    namespace = os.readlink(f"/proc/{pid}/ns/pid")
    pids = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            try:
                if os.readlink(entry / "ns/pid") == namespace:
                    pids.append(int(entry.name))
            except OSError:
                continue
    return pids


def test_all_container_processes_are_under_network_cgroup(tmp_path: Path, docker: Dockerd) -> None:
    root = cgroup.root()
    if root is None:
        pytest.skip("requires cgroup v2")
    name = f"skt-{os.getpid()}"

    async def body(bench: Bench) -> None:
        bench.network.cgroup = str(root / name / "tasks")
        await bench.run("t1", *SLEEP, on_network=True)
        pid = docker.inspect("web.3.t1")["State"]["Pid"]
        below = f"0::/{name}/containers/"
        assert below in Path(f"/proc/{pid}/cgroup").read_text()
        running = await bench.engine.exec(T1, ExecSpec(argv=("sh", "-c", "echo up; sleep 999")))
        assert (await running.receive()).data == b"up\n"
        inside = children(pid)
        assert len(inside) > 1
        for member in inside:
            # Read from the host, because a container sees its own cgroup as the root.
            assert below in Path(f"/proc/{member}/cgroup").read_text()
        await running.close()
        await bench.engine.stop(T1)
        # The parent must stay while another container may be starting.
        await bench.engine.prepare(assignment("t2", *SLEEP), NODE)
        await bench.engine.remove(T1)
        assert (root / name / "containers").is_dir()
        await bench.engine.remove(TaskId("t2"))
        assert [path for path in Path("/sys/fs/cgroup").glob(f"**/{name}")] == []

    on_bench(tmp_path, docker, body)
