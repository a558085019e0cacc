"""Tests for blob transfers from other nodes, which can be read while in progress."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from skep.errors import CallError, Code, Retryable
from skep.worker.images.adapters.transfers import MAX_ATTEMPTS, Transfers
from tests.unit.worker.images.flaky_peer import BLOB, DATA, Node, run


async def content(transfers: Transfers, node: Node, offset: int = 0) -> bytes:
    return b"".join([data async for data in transfers.read(node.scope, node.read, BLOB, offset)])


def test_interrupted_transfer_resumes_at_offset(tmp_path: Path) -> None:
    async def test(transfers: Transfers, node: Node) -> None:
        assert await content(transfers, node) == DATA
        assert node.offsets == [0, 3000, 3500]
        assert await content(transfers, node, 5000) == DATA[5000:]
        assert len(node.offsets) == 3, "the blob must be read from the local store"

    run(tmp_path, lambda: Node(3000, 500), test)


def test_concurrent_readers_share_one_transfer(tmp_path: Path) -> None:
    async def test(transfers: Transfers, node: Node) -> None:
        node.may_continue.clear()
        reader = transfers.read(node.scope, node.read, BLOB, 0)
        first = await anext(reader)
        assert first == DATA[: len(first)]
        assert 0 < len(first) < len(DATA), "data must be forwarded before the transfer completes"
        readers = [asyncio.create_task(content(transfers, node, at)) for at in (0, 7000)]
        node.may_continue.set()
        assert first + b"".join([data async for data in reader]) == DATA
        assert [await task for task in readers] == [DATA, DATA[7000:]]
        assert node.offsets == [0]

    run(tmp_path, Node, test)


def test_transfer_fails_without_progress_and_resumes_later(tmp_path: Path) -> None:
    async def test(transfers: Transfers, node: Node) -> None:
        with pytest.raises(Retryable, match="cannot download"):
            await transfers.fetch(node.scope, node.read, BLOB)
        assert node.offsets == [0, *[2000] * MAX_ATTEMPTS]
        await transfers.fetch(node.scope, node.read, BLOB)
        assert node.offsets[-1] == 2000

    run(tmp_path, lambda: Node(2000, *[0] * MAX_ATTEMPTS), test)


def test_permission_denied_counts_as_failed_attempt(tmp_path: Path) -> None:
    async def test(transfers: Transfers, node: Node) -> None:
        async def denied(digest: str, offset: int) -> AsyncIterator[bytes]:
            raise CallError(Code.PERMISSION_DENIED, "not this one")
            yield b""

        with pytest.raises(Retryable, match="not this one"):
            await transfers.fetch(node.scope, denied, BLOB)

    run(tmp_path, Node, test)
