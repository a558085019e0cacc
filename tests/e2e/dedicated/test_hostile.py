"""A manager keeps serving during hostile connections to its ports, and leaks no resources."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import random
import ssl
import struct
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from skep.domain.identity import Role
from skep.errors import CallError, StreamBroken
from skep.identity.adapters.credentials import Credentials
from skep.identity.adapters.tls import TlsContexts
from skep.rpc.server import MESSAGE_LIMIT_BYTES
from skep.rpc.transport import GrpcTransport
from tests.support.identities import Identities
from tests.support.managers import Managers
from tests.support.settings import IS_LONG
from tests.support.sources import ROOT

# The number of connections to each kind of port, in total and concurrently.
COUNT, AT_ONCE = (10_000, 300) if IS_LONG else (300, 60)
# The timeout for one connection. A handshake may take 5 s, and an idle scrape 10 s.
PATIENCE_S = 15.0
SETTLED_FILES = 20
GROWTH_LIMIT_BYTES = 150 << 20
RNG = random.Random(7)
GREETINGS = (
    b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
    b"EHLO x\r\n",
)


class Port(NamedTuple):
    """An address to connect to, with a certificate that it accepts and one from another cluster."""

    host: str
    number: int
    insider: Credentials
    stranger: Credentials


Attack = Callable[[Port], Awaitable[None]]


async def _exchange(port: Port, data: bytes, context: ssl.SSLContext | None = None) -> None:
    """Send data, and read the response until the peer closes the connection."""
    reader, writer = await asyncio.open_connection(port.host, port.number, ssl=context)
    try:
        writer.write(data)
        await writer.drain()
        while await reader.read(65536):
            pass
    finally:
        writer.transport.abort()


async def random_bytes(port: Port) -> None:
    await _exchange(port, RNG.randbytes(RNG.choice((1, 100, 5_000, 200_000))))


async def silence(port: Port) -> None:
    await _exchange(port, b"")


async def other_protocols(port: Port) -> None:
    await _exchange(port, RNG.choice(GREETINGS))


async def abort_immediately(port: Port) -> None:
    _, writer = await asyncio.open_connection(port.host, port.number)
    writer.transport.abort()


def _hello() -> bytes:
    """Return a TLS ClientHello."""
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    speaker = _unverified_context().wrap_bio(incoming, outgoing)
    with contextlib.suppress(ssl.SSLWantReadError):
        speaker.do_handshake()
    return outgoing.read()


@functools.cache
def _unverified_context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


async def broken_tls(port: Port) -> None:
    hello = bytearray(_hello())
    hello[RNG.randrange(len(hello))] ^= 1 << RNG.randrange(8)
    await _exchange(port, bytes(hello[: RNG.randrange(1, len(hello) + 1)]))


async def slow_writer(port: Port) -> None:
    reader, writer = await asyncio.open_connection(port.host, port.number)
    try:
        for byte in _hello():
            writer.write(bytes((byte,)))
            await writer.drain()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(0.1):
                    if not await reader.read(1):
                        return
    finally:
        writer.transport.abort()


async def no_certificate(port: Port) -> None:
    await _exchange(port, RNG.randbytes(1000), _unverified_context())


@functools.cache
def _client_context(directory: Path) -> ssl.SSLContext:
    """Return a TLS context that presents the certificate in `directory` and does not verify the
    server.
    """
    context = TlsContexts(Credentials(directory)).client()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


async def another_cluster(port: Port) -> None:
    await _exchange(port, RNG.randbytes(1000), _client_context(port.stranger.directory))


async def authenticated_garbage(port: Port) -> None:
    """Use a valid certificate to send random bytes, nothing, or a frame with a huge length."""
    huge = struct.pack(">IB", 0xFFFFFFFF, 1) + bytes(1000)
    data = RNG.choice((RNG.randbytes(5_000), huge, b""))
    await _exchange(port, data, _client_context(port.insider.directory))


async def authenticated_bad_calls(port: Port) -> None:
    """Send invalid or oversized requests, and requests for unknown methods."""
    channel = GrpcTransport((), port.insider).channel(f"{port.host}:{port.number}")
    names = (
        "GetNode",
        "DeployStack",
        "CreateConfig",
        "Nothing",
        "Watch",
        "StreamCalls",
        "ReadLogs",
    )
    method = f"skep.v1.Control/{RNG.choice(names)}"
    data = RNG.randbytes(RNG.choice((0, 10, 10_000)))
    if RNG.random() < 0.05:
        data = bytes(MESSAGE_LIMIT_BYTES + 1)
    try:
        if RNG.random() < 0.5:
            await channel.call(method, data, deadline_s=1.0)
            return
        stream = await channel.open(method, deadline_s=PATIENCE_S)
        for _ in range(1 if len(data) > MESSAGE_LIMIT_BYTES else 20):
            await stream.send(data)
        async with asyncio.timeout(0.5):
            await stream.receive()
    except (CallError, StreamBroken, TimeoutError):
        pass
    finally:
        await channel.close()


STRANGERS: tuple[Attack, ...] = (
    *(random_bytes, random_bytes, silence, other_protocols, abort_immediately),
    *(broken_tls, broken_tls, slow_writer, no_certificate, another_cluster),
)
INSIDERS: tuple[Attack, ...] = (authenticated_garbage, authenticated_bad_calls)


@pytest.fixture
def honest(managers: Managers) -> Iterator[subprocess.Popen[bytes]]:
    """A legitimate client. In the attackers' process, it would wait for their event loop."""
    module = "tests.support.honest_client"
    command = (sys.executable, "-m", module, managers.addresses[0], managers.admin)
    with subprocess.Popen(command, bufsize=0, cwd=ROOT, stdout=subprocess.PIPE) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.fixture
def managers(tmp_path: Path) -> Iterator[Managers]:
    with Managers(tmp_path, count=1) as running:
        yield running


def open_files(pid: int) -> int:
    return len(os.listdir(f"/proc/{pid}/fd"))


def memory_bytes(pid: int) -> int:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


async def attack(port: Port, kinds: tuple[Attack, ...], count: int) -> None:
    """Open `count` hostile connections, with limited concurrency."""
    slots = asyncio.Semaphore(AT_ONCE)

    async def attack_once(kind: Attack) -> None:
        async with slots:
            # The response, if any, does not matter.
            with contextlib.suppress(OSError, TimeoutError, asyncio.IncompleteReadError):
                async with asyncio.timeout(PATIENCE_S):
                    await kind(port)

    async with asyncio.TaskGroup() as group:
        for _ in range(count):
            group.create_task(attack_once(RNG.choice(kinds)))


async def wait_for_connections_closed(pid: int, files: int) -> None:
    """Wait until the connections are closed."""
    ends_at = time.monotonic() + 2 * PATIENCE_S
    while open_files(pid) > files + SETTLED_FILES:
        assert time.monotonic() < ends_at, f"{open_files(pid)} files are open, {files} before"
        await asyncio.sleep(0.2)


def test_manager_survives_hostile_connections(
    managers: Managers, honest: subprocess.Popen[bytes], tmp_path: Path
) -> None:
    assert honest.stdout is not None
    assert all(honest.stdout.readline() for _ in range(3))
    other_cluster = Identities(tmp_path / "others", managers.identities.cluster_id)
    admin = managers.identities.credentials(Role.ADMIN, "admin")
    manager = managers.identities.credentials(Role.MANAGER, "m9")
    stranger = other_cluster.credentials(Role.MANAGER, "m1")
    host, _, number = managers.addresses[0].rpartition(":")
    control, raft, metrics = (
        Port(host, int(number) + offset, insider, stranger)
        for offset, insider in ((0, admin), (1, manager), (2, manager))
    )

    async def test() -> None:
        pid = managers.pid("m1")
        # Warm up first, because resources that are allocated once, such as threads, are not leaks.
        for port in (control, raft, metrics):
            await attack(port, STRANGERS, AT_ONCE)
        files, memory = open_files(pid), memory_bytes(pid)
        await attack(control, (*STRANGERS, *INSIDERS, *INSIDERS), COUNT)
        await attack(raft, (*STRANGERS, authenticated_garbage), COUNT)
        await attack(metrics, STRANGERS[:8], COUNT)
        await wait_for_connections_closed(pid, files)
        grown = memory_bytes(pid) - memory
        print(
            f"{3 * COUNT} connections: memory {grown / 2**20:+.0f} MiB, {open_files(pid)} files "
            f"({files} before)"
        )
        assert grown < GROWTH_LIMIT_BYTES
        # The attacks ignore refused connections, and the honest client only uses the control port.
        for port in (raft, metrics):
            await abort_immediately(port)
        managers.pid("m1")

    asyncio.run(test())
    durations_s = [float(line) for line in os.read(honest.stdout.fileno(), 1 << 20).split()]
    # The client exits at its first failure. The second of these writes starts after the attack.
    assert all(honest.stdout.readline() for _ in range(2)), "a legitimate write has failed"
    print(f"{len(durations_s)} honest changes, the longest {max(durations_s):.2f} s")
