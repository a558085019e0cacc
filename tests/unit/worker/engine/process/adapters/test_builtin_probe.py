"""Tests for built-in probes of real processes that share the node's network."""

from __future__ import annotations

import asyncio
import errno
import os
import signal
import socket
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from skep.domain.base import SECOND_NS, TaskId
from skep.domain.rows.objects import TASK_UIDS
from skep.domain.spec.service import HealthCheck
from skep.domain.system_users import PROBE_UID
from skep.errors import Retryable
from skep.netproxy.router.adapters.default_certificate import self_signed
from skep.worker.engine.adapters import http_prober
from skep.worker.engine.core.check_output import NotExecutable
from skep.worker.engine.process.adapters import probe as probe_module
from tests.support.privileges import Privileges, read_privileges
from tests.support.suspended import suspend
from tests.unit.worker.engine.process.adapters.harness import Harness, eventually, run_with_harness

pytestmark = [pytest.mark.slow, pytest.mark.process]
T1 = TaskId("t1")

# The arguments are the address, the port, a file to create once the server is listening, and
# optionally a certificate.
SERVER = r"""
import contextlib, itertools, socket, ssl, sys, threading
address, port, marker = sys.argv[1], int(sys.argv[2]), sys.argv[3]
server = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET)
server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
server.setsockopt(socket.IPPROTO_IP, 15, 1)  # IP_FREEBIND
server.bind((address, port))
server.listen()
open(marker, "w").close()
OK = b"HTTP/1.1 200 OK\r\n"
RESPONSES = {
    b"/a%2Fb?c=d": lambda: [OK + b"Content-Length: 0\r\n\r\n"],
    b"/newlines": lambda: [b"HTTP/1.1 200 OK\nContent-Length: 0\n\n"],
    b"/policy": lambda: [OK + b"Policy: " + b"x" * 20000 + b"\r\nContent-Length: 0\r\n\r\n"],
    b"/error": lambda: [b"HTTP/1.1 503 No\r\nContent-Length: 13\r\n\r\nno\x1b\nquorum\r\n\r"],
    b"/redirect": lambda: [b"HTTP/1.1 302 Found\r\nLocation: /error\r\nContent-Length: 0\r\n\r\n"],
    b"/long-body": lambda: itertools.chain([OK + b"\r\n"], itertools.repeat(b"x" * 4096)),
    b"/long-head": lambda: itertools.repeat(b"HTTP/1.1 102 Processing\r\n\r\n" * 100),
    b"/hints": lambda: [b"HTTP/1.1 103 Early Hints\r\n\r\n" + OK + b"Content-Length: 0\r\n\r\n"],
    b"/chunks": lambda: [OK + b"Transfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n"],
    b"/stall": lambda: [OK + b"Content-Length: 9\r\n\r\n"],
    b"/silent": lambda: [],
    b"/other": lambda: [b"-ERR unknown command\r\n\r\n"],
}
def serve(connection):
    if sys.argv[4:]:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(sys.argv[4])
        connection = context.wrap_socket(connection, server_side=True)
    with connection, contextlib.suppress(OSError, LookupError):
        for chunk in RESPONSES[connection.recv(4096).split()[1]]():
            connection.sendall(chunk)
        connection.recv(1)
while True:
    threading.Thread(target=serve, args=(server.accept()[0],)).start()
"""


@pytest.fixture
def foreign() -> Iterator[socket.socket]:
    """A socket of another process, which reserves a port and must never be connected to."""
    # Tasks bind the port on other addresses too, so it must be free on all of them.
    with socket.socket() as wildcard:
        wildcard.bind(("0.0.0.0", 0))
        port = wildcard.getsockname()[1]
    with socket.create_server(("127.0.0.9", port), reuse_port=True) as server:
        server.setblocking(False)
        yield server
        with pytest.raises(BlockingIOError):
            server.accept()


async def serve(harness: Harness, address: str, port: int, *certificate: str) -> None:
    marker = harness.root / "listening"
    await harness.run(
        "t1", sys.executable, "-ISc", SERVER, address, str(port), str(marker), *certificate
    )
    await eventually(marker.exists)


async def probe(harness: Harness, *test: str, timeout_s: float = 30.0) -> object:
    check = HealthCheck(test=test, timeout_ns=int(timeout_s * SECOND_NS))
    return await harness.engine.probe(T1, check)


def test_http_responses(
    tmp_path: Path, foreign: socket.socket, monkeypatch: pytest.MonkeyPatch
) -> None:
    port = foreign.getsockname()[1]
    monkeypatch.setenv("http_proxy", f"http://127.0.0.9:{port}")

    async def body(harness: Harness) -> None:
        await serve(harness, "127.0.0.1", port)
        monkeypatch.delattr(probe_module, "spawn")
        for path in (
            "/a%2Fb?c=d",
            "/newlines",
            "/policy",
            "/redirect",
            "/long-body",
            "/hints",
            "/chunks",
        ):
            assert await probe(harness, "HTTP", f"{port}{path}") is None, path
        for path, output in {
            "/error": "HTTP status 503: no quorum",
            "/long-head": "the response is too large",
            "/other": "invalid response",
            "/close": "the task closed the connection without a response",
        }.items():
            assert output in str(await probe(harness, "HTTP", f"{port}{path}")), path
        for path in ("/stall", "/silent"):
            result = await probe(harness, "HTTP", f"{port}{path}", timeout_s=0.05)
            assert result == "timed out after 0.05 s"
        assert await probe(harness, "HTTP", f"https://localhost:{port}") is not None

    run_with_harness(tmp_path, body)


def test_https(tmp_path: Path, foreign: socket.socket) -> None:
    port = foreign.getsockname()[1]
    (certificate := tmp_path / "certificate.pem").write_text("".join(self_signed()))

    async def body(harness: Harness) -> None:
        await serve(harness, "127.0.0.1", port, str(certificate))
        url = f"https://localhost:{port}"
        for path in ("/policy", "/long-body"):
            assert await probe(harness, "HTTP", url + path) is None
        assert "503: no quorum" in str(await probe(harness, "HTTP", f"{url}/error"))
        assert "without a response" in str(await probe(harness, "HTTP", f"{url}/close"))

    run_with_harness(tmp_path, body)


def test_failure_of_the_probe_process_does_not_fail_the_task(
    tmp_path: Path, foreign: socket.socket, monkeypatch: pytest.MonkeyPatch
) -> None:
    port = foreign.getsockname()[1]

    async def start_process(harness: Harness) -> int:
        assert await probe(harness, "HTTP", f"{port}/newlines") is None
        assert harness.engine.prober.pid is not None
        return harness.engine.prober.pid

    async def body(harness: Harness) -> None:
        await serve(harness, "127.0.0.1", port)
        assert await probe(harness, "TCP", str(port)) is None
        assert harness.engine.prober.pid is None
        hung = await start_process(harness)
        if os.geteuid() == 0:
            assert read_privileges(hung) == Privileges.confined(PROBE_UID)
        suspend(hung)
        with monkeypatch.context() as patch:
            patch.setattr(http_prober, "GRACE_S", 0.0)
            with pytest.raises(Retryable, match="did not respond"):
                await probe(harness, "HTTP", f"{port}/newlines", timeout_s=0.5)

        killed = await start_process(harness)
        assert killed != hung
        await eventually(lambda: len(os.listdir(f"/proc/{killed}/task")) == 1)
        pending = asyncio.ensure_future(probe(harness, "HTTP", f"{port}/silent"))
        await eventually(lambda: len(os.listdir(f"/proc/{killed}/task")) == 2)
        os.kill(killed, signal.SIGKILL)
        with pytest.raises(Retryable, match="exited without a result"):
            await pending
        os.waitid(os.P_PID, killed, os.WEXITED | os.WNOWAIT)

        monkeypatch.setattr(http_prober, "IDLE_S", 0.0)
        assert await probe(harness, "HTTP", f"{port}/newlines") is None
        await eventually(lambda: harness.engine.prober.pid is None)

    run_with_harness(tmp_path, body)


@pytest.mark.host
@pytest.mark.parametrize("address", ["0.0.0.0", "127.9.16.1", "::", "::ffff:127.0.0.1"])
def test_task_is_found_at_any_address(tmp_path: Path, foreign: socket.socket, address: str) -> None:
    if ":" in address and not Path("/proc/net/tcp6").exists():
        pytest.skip("IPv6 is disabled")

    async def body(harness: Harness) -> None:
        port = foreign.getsockname()[1]
        await serve(harness, address, port)
        assert await probe(harness, "TCP", str(port)) is None
        assert await probe(harness, "HTTP", f"{port}/newlines") is None

    run_with_harness(tmp_path, body)


@pytest.mark.host("root")
def test_server_that_detaches_is_found(tmp_path: Path, foreign: socket.socket) -> None:
    async def body(harness: Harness) -> None:
        port, python = str(foreign.getsockname()[1]), os.path.realpath(sys.executable)
        server = (python, "-uISc", SERVER.replace('open(marker, "w").close()', "print(marker)"))
        command = ("sh", "-c", 'setsid --fork "$@"; exec sleep 1000', "sh", *server)
        await harness.run("t1", *command, "127.0.0.2", port, "up", user="nobody", uid=TASK_UIDS[0])
        await eventually(lambda: "up" in harness.output("t1"))
        assert await probe(harness, "TCP", port) is None

    run_with_harness(tmp_path, body)


def test_other_sockets_are_never_probed(tmp_path: Path, foreign: socket.socket) -> None:
    async def body(harness: Harness) -> None:
        port = foreign.getsockname()[1]
        # The task claims the address of another host.
        await serve(harness, "192.0.2.1", port)
        for kind in ("TCP", "HTTP"):
            assert (
                await probe(harness, kind, str(port)) == f"the task is not listening on port {port}"
            )

    run_with_harness(tmp_path, body)


def test_shared_port_has_no_result(tmp_path: Path, foreign: socket.socket) -> None:
    async def body(harness: Harness) -> None:
        address, port = foreign.getsockname()
        await serve(harness, address, port)
        with pytest.raises(Retryable, match=f"shares port {port} with another process"):
            await probe(harness, "TCP", str(port))

    run_with_harness(tmp_path, body)


def test_command_that_cannot_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    async def body(harness: Harness) -> None:
        await harness.run("t1", "sleep", "1000")
        assert isinstance(await probe(harness, "CMD", "no-such-program"), NotExecutable)
        assert isinstance(await probe(harness, "CMD", "/etc/passwd"), NotExecutable)
        assert not isinstance(await probe(harness, "CMD-SHELL", "exit 127"), NotExecutable)
        monkeypatch.setattr(probe_module, "spawn", fail)
        with pytest.raises(Retryable, match="Too many open files"):
            await probe(harness, "CMD", "true")

    run_with_harness(tmp_path, body)
