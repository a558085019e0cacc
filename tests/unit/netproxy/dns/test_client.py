"""Tests for the DNS client: starting and adopting the process, sending changes, reconnecting."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import struct
import sys
import tempfile
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import pytest

from skep.discovery.local import procs
from skep.errors import Rejected, Retryable
from skep.netproxy.dns.adapters.client import DnsClient
from skep.netproxy.dns.core import protocol
from skep.netproxy.dns.core.protocol import Welcome
from skep.netproxy.ipc.adapters.stream import pack
from tests.support.suspended import suspend
from tests.unit.netproxy.dns.clients import (
    NET,
    listen_on,
    make_client,
    make_env,
    port_of,
    temp_state_dir,
)
from tests.unit.netproxy.dns.support import (
    DEADLINE_S,
    LOOPBACK,
    bind_udp_and_tcp,
    parse_response,
    query,
    record,
    resolve,
    scope,
    zone,
)
from tests.unit.netproxy.support import BOTH_LOOPS, LOOPS

pytestmark = pytest.mark.usefixtures("forked_parts")

LATER = zone("net", record("web", "10.0.0.9"), record("api", "10.0.0.4"))


@pytest.fixture(params=LOOPS)
def run_on_loop(request: pytest.FixtureRequest) -> Callable[[Coroutine[Any, Any, None]], None]:
    """Return a function that runs a coroutine on each kind of event loop and fails on leaks."""

    def run(work: Coroutine[Any, Any, None]) -> None:
        with asyncio.Runner(loop_factory=BOTH_LOOPS[request.param]) as runner:
            errors: list[str] = []
            runner.get_loop().set_exception_handler(lambda _, context: errors.append(repr(context)))
            runner.run(work)
            assert not errors, errors

    return run


RunOnLoop = Callable[[Coroutine[Any, Any, None]], None]


async def eventually(condition: Callable[[], Coroutine[Any, Any, bool]]) -> None:
    async with asyncio.timeout(DEADLINE_S):
        while not await condition():  # noqa: ASYNC110
            await asyncio.sleep(0.02)


async def resolve_addresses(port: int, name: str) -> list[str]:
    return await asyncio.to_thread(lambda: resolve(port, name).addresses)


def test_starts_the_process_and_configures_it(run_on_loop: RunOnLoop) -> None:
    async def work() -> None:
        async with temp_state_dir() as path:
            client = make_client(path)
            await client.start()
            assert await client.apply([NET], [listen_on(scope("s", "net"))]) == ()
            port = await port_of(client, "s")
            assert await resolve_addresses(port, "web") == ["10.0.0.2"]
            assert await resolve_addresses(port, "db") == ["10.0.0.3"]
            await client.apply(
                [LATER], [listen_on(scope("s", "net")), listen_on(scope("t", "net"))]
            )
            assert await resolve_addresses(port, "web") == ["10.0.0.9"]
            assert await resolve_addresses(port, "db") == []
            await client.apply([LATER], [listen_on(scope("t", "net"))])
            assert [entry.scope_id for entry in (await client.status()).scopes] == ["t"]
            await client.close()

    run_on_loop(work())


def test_process_keeps_serving_without_client_and_is_adopted_by_the_next(
    run_on_loop: RunOnLoop,
) -> None:
    async def work() -> None:
        async with temp_state_dir() as path:
            first = make_client(path)
            await first.start()
            await first.apply(
                [NET], [listen_on(scope("s", "net")), listen_on(scope("gone", "net"))]
            )
            port, gone = await port_of(first, "s"), await port_of(first, "gone")
            pid = (await first.status()).pid
            connection = socket.create_connection((LOOPBACK, port), timeout=DEADLINE_S)
            with connection:
                await first.close()
                assert await resolve_addresses(port, "web") == ["10.0.0.2"]
                second = make_client(path)
                await second.start()
                # Adopting the process does not change its configuration.
                assert await resolve_addresses(gone, "web") == ["10.0.0.2"]
                await second.apply([LATER], [listen_on(scope("s", "net"))])
                status = await second.status()
                assert (status.pid, await port_of(second, "s")) == (pid, port)
                assert [entry.scope_id for entry in status.scopes] == ["s"]
                assert status.records == 2
                # The listening socket and its connections are preserved.
                data = query("web")
                connection.sendall(len(data).to_bytes(2, "big") + data)
                response = await asyncio.to_thread(connection.recv, 512)
                assert parse_response(response[2:]).addresses == ["10.0.0.9"]
            await second.close()

    run_on_loop(work())


@pytest.mark.slow
def test_process_keeps_serving_after_client_is_killed() -> None:
    """The client's whole process group is sent SIGKILL."""
    script = (
        "import asyncio, sys; from pathlib import Path\n"
        "from tests.unit.netproxy.dns.clients import NET, listen_on, make_client, port_of\n"
        "from tests.unit.netproxy.dns.support import scope\n"
        "async def main():\n"
        "    client = make_client(Path(sys.argv[1])); await client.start()\n"
        "    await client.apply([NET], [listen_on(scope('s', 'net'))])\n"
        "    print(await port_of(client, 's'), flush=True); await asyncio.sleep(600)\n"
        "asyncio.run(main())\n"
    )

    async def work() -> None:
        async with temp_state_dir() as path:
            control = await asyncio.create_subprocess_exec(
                *(sys.executable, "-c", script, str(path)),
                stdout=asyncio.subprocess.PIPE,
                start_new_session=True,
            )
            assert control.stdout is not None
            port = int(await control.stdout.readline())
            os.killpg(control.pid, signal.SIGKILL)
            await control.wait()
            assert await resolve_addresses(port, "web") == ["10.0.0.2"]

    asyncio.run(work())


def test_dead_process_is_restarted_with_the_full_configuration(run_on_loop: RunOnLoop) -> None:
    async def work() -> None:
        async with temp_state_dir() as path:
            client = make_client(path)
            await client.start()
            udp, tcp = bind_udp_and_tcp()
            port = udp.getsockname()[1]
            udp.close()
            tcp.close()
            await client.apply([NET], [listen_on(scope("s", "net"), port)])
            pid = (await client.status()).pid
            os.kill(pid, signal.SIGKILL)

            async def is_serving() -> bool:
                try:
                    return await asyncio.to_thread(resolve_web) == ["10.0.0.2"]
                except OSError:
                    return False

            def resolve_web() -> list[str]:
                with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
                    sock.settimeout(0.5)
                    sock.connect((LOOPBACK, port))
                    sock.send(query("web"))
                    return parse_response(sock.recv(512)).addresses

            await eventually(is_serving)
            status = await client.status()
            assert status.pid != pid
            assert status.records == 2
            await client.close()

    run_on_loop(work())


@pytest.mark.parametrize("replace_with_directory", [True, False])
def test_process_whose_socket_was_deleted_is_replaced(
    run_on_loop: RunOnLoop, *, replace_with_directory: bool
) -> None:
    async def work() -> None:
        async with temp_state_dir() as path:
            first = make_client(path)
            await first.apply([NET], [listen_on(scope("s", "net"))])
            pid = (await first.status()).pid
            await first.close()
            (path / "dns.sock").unlink()
            if replace_with_directory:
                (path / "dns.sock").mkdir()
            second = make_client(path)
            await second.apply([NET], [listen_on(scope("s", "net"))])
            assert (await second.status()).pid != pid
            assert await resolve_addresses(await port_of(second, "s"), "web") == ["10.0.0.2"]
            await second.close()

    run_on_loop(work())


def test_hanging_process_is_killed_and_replaced(
    run_on_loop: RunOnLoop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("skep.netproxy.dns.adapters.connection.REQUEST_DEADLINE_S", 0.5)

    async def work() -> None:
        async with temp_state_dir() as path:
            client = make_client(path)
            await client.start()
            await client.apply([NET], [listen_on(scope("s", "net"))])
            pid = (await client.status()).pid
            suspend(pid)
            with pytest.raises(Retryable, match="did not respond"):
                await client.apply([LATER], [listen_on(scope("s", "net"))])

            async def is_replaced() -> bool:
                try:
                    status = await client.status()
                except Retryable:
                    return False
                return status.pid != pid and bool(status.scopes)

            await eventually(is_replaced)
            assert await resolve_addresses(await port_of(client, "s"), "web") == ["10.0.0.9"]
            await client.close()

    run_on_loop(work())


def test_idle_process_that_hangs_is_replaced(
    run_on_loop: RunOnLoop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("skep.netproxy.dns.adapters.connection.REQUEST_DEADLINE_S", 0.5)
    monkeypatch.setattr("skep.netproxy.dns.adapters.client.RETRY_S", 0.05)
    monkeypatch.setattr("skep.netproxy.dns.adapters.client.PING_S", 0.0)

    async def work() -> None:
        async with temp_state_dir() as path:
            client = make_client(path)
            await client.start()
            pid = (await client.status()).pid
            suspend(pid)

            async def is_killed() -> bool:
                return (process := procs.look_up(pid)) is None or process.state == "Z"

            await eventually(is_killed)
            await client.close()

    run_on_loop(work())


def test_failed_bind_is_retried(run_on_loop: RunOnLoop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("skep.netproxy.dns.adapters.client.RETRY_S", 0.05)

    async def work() -> None:
        async with temp_state_dir() as path:
            client = make_client(path)
            await client.start()
            udp, tcp = bind_udp_and_tcp()
            port = udp.getsockname()[1]
            tcp.close()
            listens = [listen_on(scope("taken", "net"), port), listen_on(scope("fine", "net"))]
            [error] = await client.apply([NET], listens)
            assert error.scope_id == "taken"
            assert "Address already in use" in error.reason
            assert client.errors == (error,)
            udp.close()

            async def has_no_errors() -> bool:
                return not client.errors

            await eventually(has_no_errors)
            assert await resolve_addresses(port, "web") == ["10.0.0.2"]
            await client.close()

    run_on_loop(work())


def test_invalid_configuration_is_rejected_and_changes_nothing(run_on_loop: RunOnLoop) -> None:
    async def work() -> None:
        async with temp_state_dir() as path:
            client = make_client(path)
            await client.start()
            await client.apply([NET], [listen_on(scope("s", "net"))])
            version = (await client.status()).version
            for zones, scopes, text in (
                ([zone("net", record("web", "10.0.0"))], [], "record 'web': invalid IPv4"),
                ([zone("net", subnets=("10/8/8",))], [], "invalid IPv4 subnet '10/8/8'"),
                ([NET, NET], [], "duplicate network ID or scope ID"),
                (
                    [NET],
                    [listen_on(scope("s")), listen_on(scope("s"))],
                    "duplicate network ID or scope ID",
                ),
            ):
                with pytest.raises(Rejected, match=text):
                    await client.apply(zones, scopes)
            status = await client.status()
            assert (status.version, len(status.scopes)) == (version, 1)
            await client.close()

    run_on_loop(work())


def test_only_changes_are_sent(run_on_loop: RunOnLoop, monkeypatch: pytest.MonkeyPatch) -> None:
    sent: list[Any] = []

    def recording_pack(message: Any) -> bytes:
        sent.append(message)
        return pack(message)

    monkeypatch.setattr("skep.netproxy.ipc.adapters.client.pack", recording_pack)
    many = tuple(record(f"s{n}", f"10.0.{n // 250}.{n % 250}") for n in range(1000))
    changed = zone("net", *many[:-1], record("s999", "10.9.9.9"))

    async def work() -> None:
        async with temp_state_dir() as path:
            client = make_client(path)
            await client.start()
            scopes = [listen_on(scope("s", "net"))]
            await client.apply([zone("net", *many)], scopes)
            sent.clear()
            await client.apply([zone("net", *many)], [listen_on(scope("s", "net"))])
            assert sent == []
            await client.apply([changed], scopes)
            [request] = sent
            [change] = request.changed
            assert change.changed == (record("s999", "10.9.9.9"),)
            assert (change.removed, change.is_complete) == ((), False)
            assert len(pack(request)) < 300
            assert await resolve_addresses(await port_of(client, "s"), "s999") == ["10.9.9.9"]
            await client.close()

    run_on_loop(work())


async def start_other_version(path: Path, format_: int) -> tuple[asyncio.Server, asyncio.Event]:
    """Simulate a DNS process from another release that runs until it is told to exit."""
    exited = asyncio.Event()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while prefix := await reader.read(4):
            body = await reader.readexactly(struct.unpack("!I", prefix)[0])
            if isinstance(protocol.REQUESTS.decode(body), protocol.End):
                exited.set()
                path.unlink()
                break
            writer.write(pack(Welcome(format_, os.getpid())))
        writer.close()

    return await asyncio.start_unix_server(serve, str(path)), exited


def test_process_with_another_format_is_asked_to_exit(run_on_loop: RunOnLoop) -> None:
    async def work() -> None:
        async with temp_state_dir() as path:
            server, exited = await start_other_version(path / "dns.sock", protocol.FORMAT + 1)
            client = make_client(path)
            await client.start()
            assert exited.is_set()
            status = await client.status()
            assert status.pid != os.getpid()
            await client.close()
            server.close()
            await server.wait_closed()

    run_on_loop(work())


def test_two_simultaneous_clients_share_one_process(run_on_loop: RunOnLoop) -> None:
    async def work() -> None:
        async with temp_state_dir() as path:
            clients = [make_client(path) for _ in range(2)]
            await asyncio.gather(*(client.start() for client in clients))
            pids = {(await client.status()).pid for client in clients}
            assert len(pids) == 1
            for client in clients:
                await client.close()

    run_on_loop(work())


def test_failed_start_reports_the_reason(run_on_loop: RunOnLoop) -> None:
    async def work() -> None:
        with tempfile.TemporaryDirectory() as path:
            (Path(path) / "file").write_text("")
            client = DnsClient(
                make_env(), Path(path) / "dns.sock", state_dir=Path(path) / "file" / "x"
            )
            with pytest.raises(
                Retryable, match=r"failed to start the DNS process: .*Not a directory"
            ):
                await client.start()
            await client.close()

    run_on_loop(work())


def test_too_long_path_is_rejected() -> None:
    with pytest.raises(Rejected, match="at most 107 bytes"):
        DnsClient(make_env(), Path("/tmp") / ("x" * 110))


def test_queries_are_refused_after_process_is_stopped(run_on_loop: RunOnLoop) -> None:
    async def work() -> None:
        async with temp_state_dir() as path:
            client = make_client(path)
            await client.start()
            await client.apply([NET], [listen_on(scope("s", "net"))])
            port = await port_of(client, "s")
            await client.close(leave=False)
            with pytest.raises(ConnectionRefusedError):
                await resolve_addresses(port, "web")
            assert not (path / "dns.sock").exists()

    run_on_loop(work())
