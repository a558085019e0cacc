"""Tests for the netproxy attributes in a node's description, over real sockets."""

from __future__ import annotations

import asyncio
import uuid
from pathlib import Path

import pytest

from skep.domain.base import Pairs
from skep.netproxy.adapters.workercalls import add_facts_handler
from skep.rpc.transport import GrpcTransport
from skep.runtime.disk import RealDisk
from skep.runtime.env import Env, Service, real_env
from skep.worker.adapters import description
from skep.worker.adapters.description import network_notes, watch_network

DEADLINE_S = 30.0
NOTES = (("network.encryption", "none: not here"), ("network.plane", "in user space"))


def _env(directory: Path) -> Env:
    return real_env("w1", GrpcTransport(), RealDisk(directory / "disk"))


def _address() -> str:
    return f"unix:/tmp/skt-{uuid.uuid4().hex[:8]}.sock"


def test_description_includes_netproxy_attributes(tmp_path: Path) -> None:
    async def go() -> None:
        address = _address()
        listener = await GrpcTransport().listen(address, add_facts_handler(Service(), NOTES))
        try:
            assert await network_notes(_env(tmp_path), address) == NOTES
        finally:
            await listener.close()

    asyncio.run(go())


def test_waits_for_netproxy_that_starts_late(tmp_path: Path) -> None:
    async def go() -> None:
        address = _address()
        request = asyncio.create_task(network_notes(_env(tmp_path), address))
        await asyncio.sleep(0)
        assert not request.done()
        listener = await GrpcTransport().listen(address, add_facts_handler(Service(), NOTES))
        try:
            assert await request == NOTES
        finally:
            await listener.close()

    asyncio.run(go())


def test_attributes_report_unresponsive_netproxy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(description, "NETPROXY_TIMEOUT_S", 0.15)
    [(name, text)] = asyncio.run(network_notes(_env(tmp_path), _address()))
    assert (name, "did not respond" in text) == ("network.plane", True)


def test_changed_attributes_are_reported_once_and_survive_outage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(description, "NETWORK_PERIOD_S", 0.01)

    async def go() -> None:
        address, env = _address(), _env(tmp_path)
        updates: asyncio.Queue[Pairs] = asyncio.Queue()
        watcher = asyncio.create_task(watch_network(env, address, (), updates.put_nowait))
        try:
            for notes in (NOTES, (("network.encryption", "wireguard"),)):
                requests: asyncio.Queue[None] = asyncio.Queue()
                calls = _record_requests(add_facts_handler(Service(), notes), requests)
                listener = await GrpcTransport().listen(address, calls)
                async with asyncio.timeout(DEADLINE_S):
                    assert await updates.get() == notes
                    for _ in range(3):
                        await requests.get()
                await listener.close()
                # The third request is sent only after the second response has been handled.
                assert updates.empty()
        finally:
            watcher.cancel()

    asyncio.run(go())


def _record_requests(calls: Service, requests: asyncio.Queue[None]) -> Service:
    """Wrap a service so that it puts an item in the queue for each request."""
    ((name, handler),) = calls.calls.items()

    async def recording_handler(data: bytes) -> bytes:
        requests.put_nowait(None)
        return await handler(data)

    return Service({name: recording_handler})


def test_watch_returns_immediately_without_address(tmp_path: Path) -> None:
    asyncio.run(watch_network(_env(tmp_path), "", (), lambda _: None))
