"""A developer's working day against a real cluster."""

from __future__ import annotations

import contextlib
import json
import os
import pty
import re
import select
import signal
import subprocess
import tarfile
import termios
import time
import urllib.request
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import IO

import pytest

from skep import ssh
from skep.cli.errors import Exit
from tests.platforms.laptops import DEADLINE_S, HERE, SKEP, Laptop
from tests.support.dockerd import BUSYBOX
from tests.support.local_cluster import LocalCluster, eventually, get
from tests.support.sshd import SshServer, write_client

COMPOSE = f"""\
services:
  web:
    image: {BUSYBOX}
    command: /app/bin/serve
    volumes: ["./app:/app:ro"]
    env_file: config/web.env
    stop_signal: SIGKILL
    deploy:
      update_config: {{monitor: 0s}}
      rollback_config: {{monitor: 0s}}
"""
SERVE = b"#!/bin/sh\necho started with $GREETING\nexec httpd -f -p 80 -h /app\n"
# Text mode or a code page would change these bytes.
BINARY = bytes(range(256)) * 1000 + b"\r\n\x1a\n"


@dataclass(frozen=True)
class Project:
    laptop: Laptop
    path: Path

    def run(
        self, *words: str, stdin: bytes = b"", code: int = 0
    ) -> subprocess.CompletedProcess[bytes]:
        return self.laptop.run(*SKEP, *words, cwd=self.path, stdin=stdin, code=code)

    def start(self, *words: str) -> contextlib.AbstractContextManager[subprocess.Popen[bytes]]:
        return self.laptop.start(*SKEP, *words, cwd=self.path)

    def shell(self, script: str) -> bytes:
        return self.run("exec", "web", "sh", "-ec", script).stdout

    def write(self, files: dict[str, bytes]) -> None:
        for name, data in files.items():
            (self.path / name).parent.mkdir(parents=True, exist_ok=True)
            (self.path / name).write_bytes(data)

    def git(self, *words: str) -> None:
        subprocess.run(("git", *words), cwd=self.path, check=True, capture_output=True)


@pytest.fixture(scope="module")
def project(laptop: Laptop) -> Iterator[Project]:
    project = Project(laptop, laptop.home / "Zoë's projects" / f"shop-{laptop.home.name}")
    project.write(
        {
            "compose.yaml": COMPOSE.replace("\n", "\r\n").encode(),
            "config/web.env": "GREETING=żółw\r\n".encode(),
            "app/bin/serve": SERVE,
            "app/bin/library": b"#!/bin/sh\n",
            "app/index.html": b"one\r\n",
        }
    )
    (project.path / "app/bin/serve").chmod(0o755)
    (project.path / "app/latest").symlink_to("index.html")
    project.git("init")
    project.git("add", ".")
    if laptop.is_windows:
        # This is how Git for Windows checks them out.
        (project.path / "app/bin/serve").chmod(0o644)
        (project.path / "app/latest").unlink()
        project.write({"app/latest": b"index.html"})
    project.run("up")
    yield project
    project.run("down", "--yes")


def read_until(stream: IO[bytes] | None, pattern: str) -> re.Match[str]:
    assert stream is not None
    output, deadline = b"", time.monotonic() + DEADLINE_S / 3
    while not (match := re.search(pattern, output.decode(errors="replace"))):
        assert select.select([stream], [], [], max(0, deadline - time.monotonic()))[0], output
        chunk = os.read(stream.fileno(), 65536)
        assert chunk, output
        output += chunk
    return match


def interrupt(process: subprocess.Popen[bytes]) -> int:
    """Press Ctrl-C, as which Wine delivers SIGINT, and return the exit code."""
    process.send_signal(signal.SIGINT)
    return process.wait(DEADLINE_S / 3)


def test_checks_without_a_cluster(laptop: Laptop) -> None:
    laptop.run(laptop.spell(HERE / "offline.py"))


def test_mounted_files_keep_their_content_and_modes(project: Project) -> None:
    script = "cd /app; cat index.html; readlink latest; find . -type f -perm -100"
    assert project.shell(script) == b"one\r\nindex.html\n./bin/serve\n"
    for _ in range(2):  # The second command may take the fast path.
        assert b"web" in project.run("ps").stdout


def test_edit_follow_and_roll_back(project: Project) -> None:
    assert "started with żółw\n".encode() in project.run("logs").stdout
    with project.start("logs", "-f") as logs:
        read_until(logs.stdout, "started with żółw")
        project.write({"app/index.html": b"two\n", "config/web.env": b"GREETING=hello\n"})
        project.run("up")
        read_until(logs.stdout, "started with hello")
        assert interrupt(logs) in (Exit.OK, Exit.INTERRUPTED)
    assert project.shell("wget -qO- 127.0.0.1") == b"two\n"
    project.run("rollback")
    assert project.shell("wget -qO- 127.0.0.1; echo $GREETING") == "one\r\nżółw\n".encode()


def test_exec_and_run_relay_bytes_and_exit_codes(project: Project) -> None:
    for command in (("exec",), ("run", "--rm")):
        script = "cat; echo failed >&2; exit 7"
        result = project.run(*command, "web", "sh", "-c", script, stdin=BINARY, code=7)
        assert result.stdout == BINARY
        assert result.stderr.endswith(b"failed\n")
    with project.start("exec", "web", "sh", "-c", "exit 3") as process:
        assert process.wait(DEADLINE_S / 3) == 3  # Its stdin is still open.


def test_ctrl_c_stops_a_run(project: Project, cluster: LocalCluster) -> None:
    with project.start("run", "web", "sh", "-c", "echo ready; exec sleep 999") as process:
        read_until(process.stdout, "ready")
        assert not all(run.task.is_terminal for run in cluster.sdk.runs.list())
        assert interrupt(process) == Exit.INTERRUPTED
    eventually(lambda: all(run.task.is_terminal for run in cluster.sdk.runs.list()), 30.0)


def test_run_mounts_an_absolute_path(project: Project) -> None:
    mount = f"{project.laptop.spell(project.path / 'app/bin')}:/mnt:ro"
    assert project.run("run", "--rm", "-v", mount, "web", "cat", "/mnt/serve").stdout == SERVE


def test_copy_in_both_directions(project: Project) -> None:
    project.write({"upload/deep/ż.bin": BINARY})
    spell, copy = project.laptop.spell, project.path / "copy"
    project.run("cp", spell(project.path / "upload"), "web:/tmp")
    assert project.shell("cd /tmp/upload; ln deep/* same; cat deep/ż.bin") == BINARY
    project.run("cp", "web:/tmp/upload", spell(copy))
    assert (copy / "deep/ż.bin").read_bytes() == (copy / "same").read_bytes() == BINARY
    project.run("cp", "web:/app/bin/serve", "copy/same")
    assert (copy / "same").read_bytes() == SERVE
    (copy / "tar").write_bytes(project.run("cp", "web:/tmp/upload/same", "-").stdout)
    with tarfile.open(copy / "tar") as archive:
        assert (file := archive.extractfile("same"))
        assert file.read() == BINARY


def test_config_from_stdin_and_backup_to_a_file(project: Project, cluster: LocalCluster) -> None:
    project.run("config", "create", project.path.name, "-", stdin=BINARY)
    assert cluster.sdk.configs.get(project.path.name).config.spec.data == BINARY
    project.run("support-bundle", "--output", "support.tgz")
    with tarfile.open(project.path / "support.tgz") as archive:
        assert "skep-support/state/nodes.json" in archive.getnames()


def test_converted_script_is_reported(project: Project) -> None:
    assert b"CRLF" not in project.run("config").stderr
    project.git("-c", "core.autocrlf=true", "checkout-index", "--force", "--prefix=crlf/", "--all")
    warnings = project.run("-f", "crlf/compose.yaml", "config").stderr
    assert b"the script app/bin/serve has Windows line endings" in warnings


def test_build_and_push(laptop: Laptop, cluster: LocalCluster) -> None:
    project = Project(laptop, laptop.home / f"built-{laptop.home.name}")
    service = "{build: ./web, command: sleep 999, stop_signal: SIGKILL}"
    project.write(
        {
            "compose.yaml": f"services: {{web: {service}}}".encode(),
            "web/Dockerfile": f"FROM {BUSYBOX}\r\nCOPY data /\r\n".encode(),
            "web/data": BINARY + laptop.home.name.encode(),
        }
    )
    project.run("up")
    assert project.shell("cat /data") == (project.path / "web/data").read_bytes()
    assert any(project.path.name in str(image) for image in cluster.sdk.images.list())
    project.run("down", "--yes")


def test_context_over_ssh(laptop: Laptop, cluster: LocalCluster, tmp_path: Path) -> None:
    server = SshServer(tmp_path)
    write_client(laptop.home, "StrictHostKeyChecking no")
    destination = ssh.Destination("127.0.0.1", "root", server.port, laptop.spell(server.key))
    manager = next(row["address"] for row in cluster.processes() if row["kind"] == "manager")
    address = ssh.format_address(destination, manager)
    laptop.run(*SKEP, "context", "import", "me.skep", "ssh", "--managers-address", address)
    with server.running():
        assert b"w1" in laptop.run(*SKEP, "node", "ls", "--context", "ssh").stdout
        assert "Accepted publickey" in server.read("log")
        for path in laptop.home.glob("skep-*/" + "?" * 16):  # macOS shares its connections.
            subprocess.run(("ssh", "-S", path, "-O", "exit", "server"), check=True)


def test_port_forward(project: Project) -> None:
    with project.start("port-forward", "web", ":80") as process:
        port = int(read_until(process.stdout, r"127.0.0.1:(\d+) ")[1])
        assert get("127.0.0.1", port, path="/bin/serve") == (200, SERVE.decode())
        assert interrupt(process) == Exit.OK


def test_web_ui_prints_its_login_link(project: Project) -> None:
    with project.start("ui", "--port", "0") as process:
        url, token = read_until(process.stdout, r"(http://\S+)/#login=(\w+)\n").groups()
        read_until(process.stderr, "open this link in a browser")
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

        def request(path: str, body: bytes | None = None, **headers: str) -> bytes:
            call = urllib.request.Request(url + path, body, {"Origin": url, **headers})
            with opener.open(call, timeout=DEADLINE_S) as response:
                return bytes(response.read())

        assert b"<html" in request("/")
        key = json.loads(request("/login", json.dumps({"token": token}).encode()))["key"]
        assert b"admin" in request("/me", Authorization=f"Bearer {key}")
        assert interrupt(process) == Exit.OK


CLIENT = """
import asyncio, sys
from skep import client
from skep.client import sync

async def main():
    async with client.connect() as cluster:
        print(len(await cluster.nodes.list()))

asyncio.run(main())
with sync.connect() as cluster:
    cluster.stacks.deploy_file("compose.yaml", name="library")
    cluster.stacks.wait("library", timeout_s=60)
    task = cluster.tasks.list(service="library_web")[0]
    cluster.tasks.copy_from(task.id, "/app/bin/serve", "served")
    cluster.stacks.remove("library")
"""


def test_python_client(project: Project) -> None:
    assert int(project.laptop.run("-c", CLIENT, cwd=project.path).stdout) == 2
    assert (project.path / "served").read_bytes() == SERVE


@contextlib.contextmanager
def open_terminal(
    project: Project, *words: str
) -> Iterator[tuple[subprocess.Popen[bytes], IO[bytes]]]:
    controller, device = pty.openpty()
    termios.tcsetwinsize(device, (30, 100))
    if project.laptop.is_windows:
        # Leave control keys to Wine's console, which does not clear this flag in raw mode.
        attributes = termios.tcgetattr(device)
        attributes[3] &= ~termios.ISIG
        termios.tcsetattr(device, termios.TCSANOW, attributes)
    streams = dict.fromkeys(("stdin", "stdout", "stderr"), device)
    with (
        open(controller, "r+b", buffering=0) as terminal,
        open(device, "rb"),
        project.laptop.start(
            *SKEP, *words, cwd=project.path, preexec_fn=lambda: os.login_tty(0), **streams
        ) as process,
    ):
        yield process, terminal


def test_interactive_shell(project: Project) -> None:
    # Wine's console does not deliver Ctrl-C as a key. Ctrl-Z would end the input on Windows.
    name, key = ("^Z", b"\x1a") if project.laptop.is_windows else ("^C", b"\x03")
    script = "echo size=$(stty size | tr ' ' x)-$(echo ż | wc -c); exec sleep 999"
    with open_terminal(project, "exec", "web", "sh") as (process, terminal):
        read_until(terminal, "~ #")
        terminal.write(f"stty susp undef intr {name}; ({script})\r".encode())
        read_until(terminal, "size=30x100-3")
        terminal.write(key)
        read_until(terminal, "~ #")
        terminal.write(b"exit 5\r")
        assert process.wait(DEADLINE_S / 3) == 5


def test_dashboard(project: Project) -> None:
    with open_terminal(Project(project.laptop, project.laptop.home), "top") as (process, terminal):
        read_until(terminal, f"{project.path.name}_web")
        terminal.write(b"q")
        read_until(terminal, r"\[\?1049l")  # It leaves the alternate screen.
        assert process.wait(DEADLINE_S / 3) == Exit.OK
