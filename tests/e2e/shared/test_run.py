"""`skep run`, `skep cp` and `skep port-forward` with process tasks."""

from __future__ import annotations

import os
import pty
import signal
import socket
import subprocess
import termios
from pathlib import Path

import pytest

from skep.client import FailedPrecondition
from skep.domain.messages.oneoffs import OneOffSpec
from tests.support.local_cluster import LocalCluster, eventually, get, is_alive, start_command


def test_run_relays_its_streams_and_exit_code(cluster: LocalCluster) -> None:
    data = os.urandom(6 << 20)
    script = 'echo "$WORD" "$1" >&2; cat; exit 7'
    words = ("--rm", "-e", "WORD={{.Task.ID}}", "--entrypoint", "sh", "demo_web")
    with start_command(cluster, "run", *words, "-c", script, "sh", "-d") as process:
        out, err = process.communicate(data, timeout=60.0)
    assert (process.returncode, err.splitlines()[-1]) == (7, b"{{.Task.ID}} -d")
    assert out == data
    assert not cluster.sdk.runs.list(service="web")


def test_run_has_a_terminal_and_is_stopped_by_a_signal(cluster: LocalCluster) -> None:
    parent, child = pty.openpty()
    termios.tcsetwinsize(child, (31, 97))
    words = (
        "--entrypoint",
        "sh",
        "demo_web",
        "-c",
        "echo size $(stty size </dev/tty); exec sleep 600",
    )
    with start_command(cluster, "run", *words, stdin=child, stdout=child) as process:
        os.close(child)
        with open(parent, "rb") as terminal:
            assert terminal.readline().strip() == b"size 31 97"
            (run,) = cluster.sdk.runs.list(service="web")
            pid = cluster.sdk.runs.wait_started(run.name).task.status.pid
            process.send_signal(signal.SIGTERM)
            assert process.wait(60.0) == 128 + signal.SIGTERM
    assert pid is not None
    assert not is_alive(pid)
    with pytest.raises(FailedPrecondition, match="it was stopped"):
        cluster.sdk.runs.wait(run.name)
    cluster.sdk.runs.remove(run.name)


def test_detached_run_keeps_its_logs_and_exit_code(cluster: LocalCluster) -> None:
    spec = OneOffSpec(entrypoint=("sh", "-c", "echo done; exit 3"))
    run = cluster.sdk.runs.start("web", spec)
    assert cluster.sdk.runs.wait(run.name, timeout_s=60.0) == 3
    assert "done" in cluster.skep("logs", run.name)
    cluster.sdk.runs.remove(run.name)


def test_files_are_copied_in_both_directions(cluster: LocalCluster, tmp_path: Path) -> None:
    (tmp_path / "tree/sub").mkdir(parents=True)
    (tmp_path / "tree/sub/data").write_bytes(data := os.urandom(1 << 20))
    (tmp_path / "tree/link").symlink_to("sub/data")
    tasks, remote = cluster.sdk.tasks, f"/tmp/skep-cp-{os.getpid()}"
    tasks.copy_to("web.1", str(tmp_path / "tree"), remote)
    try:
        tasks.copy_from("web.1", f"{remote}/.", str(tmp_path / "back"))
        tasks.copy_from("web.1", f"{remote}/link", str(tmp_path), follow_link=True)
    finally:
        subprocess.run(("rm", "-rf", remote), check=True)
    assert (tmp_path / "back/link").readlink() == Path("sub/data")
    assert (tmp_path / "back/sub/data").read_bytes() == (tmp_path / "link").read_bytes() == data


def test_port_forward_follows_the_replacement_of_its_task(cluster: LocalCluster) -> None:
    port = cluster.sdk.services.get("web").service.spec.ports[0].target
    with start_command(cluster, "port-forward", "demo_web.1", f":{port}") as process:
        try:
            assert process.stdout is not None
            host, _, local = process.stdout.readline().split()[2].decode().partition(":")
            assert host == "127.0.0.1"
            with socket.create_connection((host, int(local)), 30.0) as connection:
                connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
                connection.shutdown(socket.SHUT_WR)
                with connection.makefile("rb") as response:
                    assert b" 200 " in response.read()
            old = cluster.sdk.tasks.get("web.1")
            cluster.sdk.tasks.restart(old.id)
            eventually(lambda: cluster.sdk.tasks.get(old.id).is_terminal, 60.0, "it has stopped")
            assert get(host, int(local), 30.0)[0] == 200
        finally:
            process.terminate()
    assert process.returncode == 0


def test_port_forward_announces_all_ports_in_one_write(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A second write would end the command if its reader wanted only the first line."""
    monkeypatch.setitem(cluster.environ, "PYTHONUNBUFFERED", "1")
    port = cluster.sdk.services.get("web").service.spec.ports[0].target
    words = ("port-forward", "demo_web.1", f":{port}", f":{port}")
    reader, writer = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with reader, start_command(cluster, *words, stdout=writer) as process:
        writer.close()
        try:
            assert reader.recv(4096).count(b"\n") == 2
        finally:
            process.terminate()
    assert process.returncode == 0


def test_attached_run_survives_the_loss_of_the_leader(cluster: LocalCluster) -> None:
    data = os.urandom(2 << 20)
    leader = cluster.leader()
    words = ("--rm", "--entrypoint", "sh", "demo_web", "-c", "echo started; cat")
    with start_command(cluster, "run", *words, bufsize=0) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"started\n"
        cluster.kill(leader)
        try:
            out, err = process.communicate(data, timeout=60.0)
        finally:
            cluster.start(leader)
    assert process.returncode == 0, err
    assert out == data
