"""Running commands inside process tasks, using the CLI and the SDK."""

from __future__ import annotations

import contextlib
import fcntl
import os
import pty
import socket
import struct
import subprocess
import sys
import termios

import pytest

from skep.client import FailedPrecondition, NotFound, sync
from skep.domain.messages.execution import ExecSpec
from skep.domain.rows.objects import TASK_UIDS
from skep.domain.spec.service import RunSpec, ServiceSpec, TaskSpec
from tests.support.local_cluster import ROOT, LocalCluster, eventually, is_alive


def managers(cluster: LocalCluster) -> list[str]:
    return [f"{row['address']}:7410" for row in cluster.nodes() if row["name"][0] == "m"]


def exec_(
    cluster: LocalCluster, *words: str, stdin: bytes | int = b""
) -> subprocess.CompletedProcess[bytes]:
    """Run `skep exec`. `stdin` is its input, or a file descriptor."""
    return subprocess.run(
        [sys.executable, "-m", "skep.cli.main", "exec", *words],
        env=cluster.environ,
        cwd=ROOT,
        input=stdin if isinstance(stdin, bytes) else None,
        stdin=None if isinstance(stdin, bytes) else stdin,
        capture_output=True,
        timeout=30.0,
        check=False,
    )


def test_exec_runs_in_task_environment(cluster: LocalCluster) -> None:
    result = exec_(
        cluster, "demo_web.1", "--", "sh", "-c", "echo $SKEP_TASK_SLOT; echo oops >&2; exit 7"
    )
    assert (result.returncode, result.stdout, result.stderr) == (7, b"1\n", b"oops\n")


def test_exec_forwards_stdin(cluster: LocalCluster) -> None:
    data = os.urandom(1 << 20)
    result = exec_(cluster, "-i", "demo_web.1", "cat", stdin=data)
    assert (result.returncode, result.stderr) == (0, b"")
    assert result.stdout == data


def test_exec_ends_although_it_leaves_input_unread(cluster: LocalCluster) -> None:
    result = exec_(cluster, "demo_web.1", "head", "-n", "1", stdin=b"y\n" * (8 << 20))
    assert (result.returncode, result.stdout, result.stderr) == (0, b"y\n", b"")


def test_exec_fails_if_stdin_breaks(cluster: LocalCluster) -> None:
    source, stdin = socket.socketpair()
    with stdin:
        with source:
            source.send(b"half of the input")
            stdin.send(b"unread")  # This turns the close into a reset.
        result = exec_(cluster, "demo_web.1", "sh", "-c", "cat; echo done", stdin=stdin.fileno())
    assert result.returncode == 1
    assert b"cannot read stdin: Connection reset by peer" in result.stderr
    assert b"done" not in result.stdout


def test_exec_has_empty_input_under_nohup(cluster: LocalCluster) -> None:
    with open(os.devnull, "wb") as unreadable:
        script = "cat; echo done"
        result = exec_(cluster, "demo_web.1", "sh", "-c", script, stdin=unreadable.fileno())
    assert (result.returncode, result.stdout, result.stderr) == (0, b"done\n", b"")


def test_exec_on_service_uses_first_task(cluster: LocalCluster) -> None:
    result = exec_(
        cluster, "-e", "WORD=hello", "demo_web", "--", "sh", "-c", "echo $WORD $SKEP_TASK_SLOT"
    )
    assert result.stdout == b"hello 1\n"
    assert result.stderr == b"skep: note: demo_web has 3 tasks; using demo_web.1\n"


def test_env_without_value_is_taken_from_client(cluster: LocalCluster) -> None:
    line = "echo $SKEP_HOME ${NO_SUCH_WORD-none}"
    result = exec_(
        cluster, *("-e", "SKEP_HOME", "-e", "NO_SUCH_WORD"), "demo_web.1", "sh", "-c", line
    )
    assert result.stdout.decode() == f"{cluster.environ['SKEP_HOME']} none\n"


@pytest.mark.parametrize(
    ("words", "code", "output"),
    [
        (("nobody.1", "true"), 1, b"task 'nobody.1' not found"),
        (("demo_web.1", "no-such-program"), 127, b"no-such-program"),
        (("-u", "nobody", "demo_web.1", "true"), 5, b"always run as the task's user"),
        (("-w", "/no/such/folder", "demo_web.1", "true"), 125, b"can't cd to /no/such/folder"),
        (("-t", "demo_web.1", "true"), 2, b"the input device is not a TTY"),
        (("demo_web.1",), 2, b"a command is required"),
    ],
)
def test_exec_failure_reports_cause(
    cluster: LocalCluster, words: tuple[str, ...], code: int, output: bytes
) -> None:
    result = exec_(cluster, *words)
    assert result.returncode == code, result.stderr
    assert output in result.stderr


@pytest.mark.host("root")
def test_each_stack_has_dedicated_uid_on_all_nodes(cluster: LocalCluster) -> None:
    def uids(name: str) -> set[int]:
        run = RunSpec(command=("sleep", "1000"), user="nobody")
        spec = ServiceSpec(name=name, replicas=3, task=TaskSpec(run=run))
        service = sdk.services.create(spec)
        sdk.wait_converged({service.id: service.revision}, timeout_s=60.0)
        exec_spec = ExecSpec(argv=("id", "-u"))
        return {int(sdk.tasks.exec(f"{name}.{slot}", exec_spec).stdout) for slot in (1, 2, 3)}

    with sync.connect(managers(cluster), identity=cluster.identity) as sdk:
        first_uids, second_uids = uids("one"), uids("other")
    assert len(first_uids) == len(second_uids) == 1
    assert first_uids != second_uids
    assert all(uid in TASK_UIDS for uid in first_uids | second_uids)


def test_exec_works_through_any_manager(cluster: LocalCluster) -> None:
    for address in managers(cluster):
        with sync.connect([address], identity=cluster.identity) as sdk:
            result = sdk.tasks.exec(
                "demo_web.2",
                ExecSpec(argv=("printenv", "SKEP_TASK_SLOT")),
            )
            assert (result.exit_code, result.stdout) == (0, b"2\n")


def test_closing_exec_kills_its_process(cluster: LocalCluster) -> None:
    with sync.connect(managers(cluster), identity=cluster.identity) as sdk:
        argv = ("sh", "-c", "echo $$; sleep 600; true")
        execution = sdk.tasks.start_exec("demo_web.1", ExecSpec(argv=argv))
        output = execution.receive()
        assert output is not None
        pid = int(output.data)
        assert is_alive(pid)
        execution.close()
        eventually(lambda: not is_alive(pid), 10.0, "the process has exited")


def test_sdk_streams_input_and_reports_errors(cluster: LocalCluster) -> None:
    with sync.connect(managers(cluster), identity=cluster.identity) as sdk:
        execution = sdk.tasks.start_exec("demo_web.1", ExecSpec(argv=("cat",), has_input=True))
        execution.send(b"before")
        output = execution.receive()
        assert output is not None
        assert output.data == b"before"
        execution.end_input()
        assert execution.receive() is None
        assert execution.exit_code == 0
        execution.close()
        with pytest.raises(NotFound):
            sdk.tasks.exec("web.99", ExecSpec(argv=("true",)))
        with pytest.raises(FailedPrecondition):
            sdk.tasks.exec("demo_web.1", ExecSpec(argv=("true",), user="nobody"))


def test_exec_allocates_terminal(cluster: LocalCluster) -> None:
    controller, terminal = pty.openpty()
    process = subprocess.Popen(
        [sys.executable, "-m", "skep.cli.main", "exec", "-it", "demo_web.1", "sh"],
        env={**cluster.environ, "PS1": "> "},
        cwd=ROOT,
        stdin=terminal,
        stdout=terminal,
        stderr=terminal,
        start_new_session=True,
    )
    os.close(terminal)
    try:
        os.set_blocking(controller, False)
        fcntl.ioctl(controller, termios.TIOCSWINSZ, struct.pack("HHHH", 33, 77, 0, 0))
        screen = bytearray()

        def shows(words: bytes) -> bool:
            with contextlib.suppress(BlockingIOError):
                screen.extend(os.read(controller, 65536))
            return words in screen

        os.write(controller, b"tty && stty size\n")
        eventually(lambda: shows(b"/dev/pts/"), 20.0, "the command has a terminal")
        eventually(lambda: shows(b"33 77"), 20.0, "the terminal size matches")
        # Until the command is in the foreground, Ctrl-C would reach only the shell.
        os.write(controller, b"sh -c 'echo b$((1+1))c; exec sleep 600'\n")
        eventually(lambda: shows(b"b2c"), 20.0, "the command is running")
        os.write(controller, b"\x03")
        os.write(controller, b"echo a$((1+1))b\n")
        eventually(lambda: shows(b"a2b"), 20.0, "Ctrl-C reached the command")
        os.write(controller, b"exit 3\n")
        assert process.wait(20.0) == 3
    finally:
        process.kill()
        process.wait()
        os.close(controller)
