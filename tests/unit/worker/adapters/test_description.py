"""The notes of a netproxy in its node's description, over real sockets."""

from __future__ import annotations

import asyncio
import uuid
from pathlib import Path

import pytest

from skep.domain.base import Pairs
from skep.netproxy.adapters.workercalls import answering_facts
from skep.rpc.transport import GrpcTransport
from skep.runtime.disk import RealDisk
from skep.runtime.env import Env, Service, real_env
from skep.worker.adapters import description
from skep.worker.adapters.description import follow_network, network_notes

DEADLINE_S = 30.0
NOTES = (("network.encryption", "none: not here"), ("network.plane", "in user space"))


def _env(folder: Path) -> Env:
    return real_env("w1", GrpcTransport(), RealDisk(folder / "disk"))


def _address() -> str:
    return f"unix:/tmp/skt-{uuid.uuid4().hex[:8]}.sock"


def test_netproxys_notes_are_in_the_description(tmp_path: Path) -> None:
    async def go() -> None:
        address = _address()
        listener = await GrpcTransport().listen(address, answering_facts(Service(), NOTES))
        try:
            assert await network_notes(_env(tmp_path), address) == NOTES
        finally:
            await listener.close()

    asyncio.run(go())


def test_a_netproxy_that_starts_a_moment_later_is_waited_for(tmp_path: Path) -> None:
    async def go() -> None:
        address = _address()
        asked = asyncio.create_task(network_notes(_env(tmp_path), address))
        await asyncio.sleep(0)
        assert not asked.done()
        listener = await GrpcTransport().listen(address, answering_facts(Service(), NOTES))
        try:
            assert await asked == NOTES
        finally:
            await listener.close()

    asyncio.run(go())


def test_without_a_netproxy_the_notes_say_so(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(description, "PATIENCE_S", 0.15)
    [(name, text)] = asyncio.run(network_notes(_env(tmp_path), _address()))
    assert (name, "did not respond" in text) == ("network.plane", True)


def test_an_older_netproxy_has_no_notes(tmp_path: Path) -> None:
    async def go() -> None:
        address = _address()
        listener = await GrpcTransport().listen(address, Service())
        try:
            assert await network_notes(_env(tmp_path), address) == ()
        finally:
            await listener.close()

    asyncio.run(asyncio.wait_for(go(), description.PATIENCE_S))
    assert asyncio.run(network_notes(_env(tmp_path / "2"), "")) == ()


def test_changed_notes_are_reported_once_and_silence_changes_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(description, "NETWORK_PERIOD_S", 0.01)

    async def go() -> None:
        address, env = _address(), _env(tmp_path)
        news: asyncio.Queue[Pairs] = asyncio.Queue()
        following = asyncio.create_task(follow_network(env, address, (), news.put_nowait))
        try:
            for notes in (NOTES, (("network.encryption", "wireguard"),)):
                asked: asyncio.Queue[None] = asyncio.Queue()
                calls = _noting(answering_facts(Service(), notes), asked)
                listener = await GrpcTransport().listen(address, calls)
                async with asyncio.timeout(DEADLINE_S):
                    assert await news.get() == notes
                    for _ in range(3):
                        await asked.get()
                await listener.close()
                # The third question comes after the answer to the second was handled.
                assert news.empty()
        finally:
            following.cancel()

    asyncio.run(go())


def _noting(calls: Service, asked: asyncio.Queue[None]) -> Service:
    """The same calls, each recorded in `asked`."""
    ((name, answer),) = calls.calls.items()

    async def noted(data: bytes) -> bytes:
        asked.put_nowait(None)
        return await answer(data)

    return Service({name: noted})


def test_without_an_address_nothing_is_followed(tmp_path: Path) -> None:
    asyncio.run(follow_network(_env(tmp_path), "", (), lambda _: None))
