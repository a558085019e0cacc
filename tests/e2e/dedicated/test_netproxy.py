"""Netproxy processes with a fake manager over real gRPC, and tasks on loopback addresses."""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import functools
import os
import re
import shutil
import signal
import sys
import tempfile
import urllib.request
from collections.abc import AsyncIterator, Coroutine
from pathlib import Path
from typing import Any

import pytest

from skep.domain.base import NodeId
from skep.domain.identity import Role
from skep.domain.messages.endpoints import EndpointUpdate, NodeEntry
from skep.rpc.transport import GrpcTransport
from skep.runtime.env import Service, Stream
from tests.support.identities import Identities
from tests.unit.netproxy.support import (
    CLUSTER,
    DEADLINE_S,
    PORT,
    FakeManager,
    FakeTask,
    eventually,
    fresh_host,
    full_snapshot,
    request_name,
    service,
)

METRICS_PORT = 9100


def run_scenario(work: Coroutine[Any, Any, None]) -> None:
    async def bounded() -> None:
        async with asyncio.timeout(60.0):
            await work

    asyncio.run(bounded())


@functools.cache
def identities() -> Identities:
    directory = Path(tempfile.mkdtemp(prefix="skep-identities-"))
    atexit.register(shutil.rmtree, directory)
    return Identities(directory, str(CLUSTER))


@contextlib.asynccontextmanager
async def grpc_manager() -> AsyncIterator[tuple[FakeManager, str]]:
    """Yield a fake manager behind the real transport, and its address."""
    manager = FakeManager()

    async def follow(stream: Stream) -> None:
        await manager.serve(stream)  # type: ignore[arg-type]

    transport = GrpcTransport((), identities().credentials(Role.MANAGER, "m1"))
    listener = await transport.listen(
        f"{fresh_host()}:0", Service(streams={"skep.v1.Endpoints/Follow": follow})
    )
    try:
        yield manager, listener.address
    finally:
        await listener.close()


class Process:
    """One netproxy process."""

    def __init__(self, node_id: str, manager: str, folder: Path, loop: str) -> None:
        self.node_id = node_id
        self.host = fresh_host()
        self.entry = NodeEntry(node_id=NodeId(node_id))
        self._log = folder / f"{node_id}.log"
        self._arguments = [
            *("--name", node_id, "--node-id", node_id, "--cluster-id", str(CLUSTER)),
            *("--address", self.host, "--managers", manager),
            *("--state-dir", str(folder / node_id), "--loop", loop),
            *("--metrics", f"{self.host}:{METRICS_PORT}"),
            *("--identity", str(identities().make(Role.WORKER, node_id))),
        ]
        self._process: asyncio.subprocess.Process | None = None

    async def __aenter__(self) -> Process:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._process is not None and self._process.returncode is None:
            await self.end(signal.SIGKILL)

    async def start(self) -> None:
        with self._log.open("ab") as log:
            self._process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-m", "skep.netproxy.main", *self._arguments), stderr=log
            )

    async def end(self, how: signal.Signals) -> int:
        assert self._process is not None
        self._process.send_signal(how)
        return await self._process.wait()

    def ingress(self) -> tuple[str, int]:
        return self.host, PORT

    def metrics(self) -> str:
        url = f"http://{self.host}:{METRICS_PORT}/metrics"
        with urllib.request.urlopen(url, timeout=DEADLINE_S) as response:
            return str(response.read().decode())

    def pss_bytes(self) -> int:
        assert self._process is not None
        rollup = Path(f"/proc/{self._process.pid}/smaps_rollup").read_text()
        match = re.search(r"^Pss:\s+(\d+) kB", rollup, re.MULTILINE)
        assert match
        return int(match.group(1)) * 1024

    def log_lines(self) -> list[str]:
        return self._log.read_text().splitlines()


async def publish(manager: FakeManager, update: EndpointUpdate, *nodes: Process) -> None:
    for node in nodes:
        conversation = await manager.wait_for_watcher(node.node_id)
        await conversation.send(update)
        await conversation.wait_for_ack(update.version)


@pytest.mark.parametrize("loop", ["asyncio", "uvloop"])
def test_ingress_forwards_to_task_on_another_node(loop: str, tmp_path: Path) -> None:
    async def scenario() -> None:
        async with (
            grpc_manager() as (manager, address),
            Process("a", address, tmp_path, loop) as a,
            Process("b", address, tmp_path, loop) as b,
        ):
            task = await FakeTask("t1", "b").start()
            await publish(
                manager, full_snapshot(5, service(task), entries=(a.entry, b.entry)), a, b
            )
            assert [await request_name(a.ingress()) for _ in range(20)] == ["t1"] * 20
            assert set(task.peers) == {a.host}
            counted = 'skep_netproxy_connections_total{service="web",way="ingress"} 20.0'
            # Workers report their counters once a second.
            await eventually(lambda: counted in a.metrics())
            metrics = await asyncio.to_thread(a.metrics)
            assert 'skep_netproxy_connect_seconds_bucket{le="10.0",service="web"' in metrics
            assert "skep_netproxy_applied_version 5.0" in metrics
            # The netproxy runs on every node, so its memory use must stay low.
            assert a.pss_bytes() < 50 * 1024 * 1024

            reader, writer = await asyncio.open_connection(*a.ingress())
            assert await reader.readline() == b"t1\n"
            await b.end(signal.SIGKILL)
            writer.write(b"still here\n")
            assert await reader.readline() == b"still here\n"
            assert await request_name(a.ingress()) == "t1"
            writer.close()
            await task.stop()

    run_scenario(scenario())


def test_sigterm_exits_promptly_and_restart_serves_without_managers(
    tmp_path: Path,
) -> None:
    async def scenario() -> None:
        task = FakeTask("t1", "a")
        async with grpc_manager() as (manager, address):
            a = Process("a", address, tmp_path, "uvloop")
            await a.start()
            await task.start()
            await publish(manager, full_snapshot(5, service(task), entries=(a.entry,)), a)
            reader, writer = await asyncio.open_connection(*a.ingress())
            await reader.readline()
            assert await a.end(signal.SIGTERM) == 0
            with pytest.raises(ConnectionResetError):
                await reader.read()
            writer.close()
            lines = a.log_lines()
        async with a:
            await eventually(lambda: len(a.log_lines()) > len(lines))
            name = ""
            while not name:
                name = await request_name(a.ingress())
            assert name == "t1"
            assert any("state=loaded version=5" in line for line in a.log_lines())
        await task.stop()

    run_scenario(scenario())


@pytest.mark.parametrize(
    ("changes", "output"),
    [
        ([], "--identity is required"),
        (["--identity", "/nowhere"], "this node has no identity yet"),
        (["--metrics", "localhost:7946"], "'localhost' is not an IP address"),
        (["--managers", ""], "--managers is required"),
        (
            ["--identity", "x", "--address", "192.0.2.1"],
            "--plane relay requires a loopback address",
        ),
        (["--config", "/nowhere"], "--config /nowhere"),
    ],
)
def test_invalid_options_are_rejected(changes: list[str], output: str, tmp_path: Path) -> None:
    async def scenario() -> None:
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "skep.netproxy.main", "--node-id", "a", "--cluster-id", "c"),
            *("--address", "127.0.0.1", "--managers", "127.0.0.1:1"),
            *("--state-dir", str(tmp_path / "state"), *changes),
            stderr=asyncio.subprocess.PIPE,
        )
        _, errors = await process.communicate()
        assert process.returncode == 2
        assert output in errors.decode()
        assert not (tmp_path / "state").exists()

    run_scenario(scenario())


def test_two_netproxies_cannot_share_state_directory(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Process("a", "127.0.0.1:1", tmp_path, "asyncio") as a:
            await eventually(lambda: os.path.exists(tmp_path / "a" / ".lock"))
            await eventually(lambda: any("state=started" in line for line in a.log_lines()))
            second = Process("a", "127.0.0.1:1", tmp_path, "asyncio")
            await second.start()
            assert second._process is not None
            assert await second._process.wait() == 2
            assert any("another netproxy is already running" in line for line in a.log_lines())

    run_scenario(scenario())
