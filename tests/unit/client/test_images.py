"""Tests for image pushes, which multiplex requests and responses on one stream."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from skep.api import codec
from skep.client.errors import FailedPrecondition, OutcomeUnknown
from skep.client.execution import Execution
from skep.client.images import PART_BYTES, ImagePush, NoSpace
from skep.domain.messages.execution import ExecMessage, ExecOutput
from skep.domain.messages.images import PushInput, PushOutput
from skep.domain.rows.images import Blob
from skep.errors import StreamBroken

DEADLINE_S = 30.0


class FakeNode:
    """The receiving node, which sends only the responses that the test queues."""

    peer, certificate = "m1", b""

    def __init__(self) -> None:
        self.requests: list[PushInput] = []
        self.responses: asyncio.Queue[PushOutput | None] = asyncio.Queue()

    async def send(self, frame: bytes) -> None:
        exec_input = codec.decode(ExecMessage, frame).input
        assert exec_input is not None
        assert exec_input.push is not None
        self.requests.append(exec_input.push)

    async def receive(self) -> bytes | None:
        output = await self.responses.get()
        if output is None:
            raise StreamBroken("reset")
        return codec.encode(ExecOutput(push=output))

    async def close(self) -> None: ...


def run(test: Callable[[ImagePush, FakeNode], Awaitable[None]]) -> None:
    async def main() -> None:
        node = FakeNode()
        push = ImagePush(Execution(node))
        receiving = asyncio.create_task(push.receive())
        async with asyncio.timeout(DEADLINE_S):
            await test(push, node)
        receiving.cancel()

    asyncio.run(main())


def test_responses_may_arrive_out_of_order() -> None:
    async def test(push: ImagePush, node: FakeNode) -> None:
        lookups = [asyncio.create_task(push.find([digest])) for digest in ("a", "b", "c")]
        await asyncio.sleep(0)
        numbers = {request.find[0]: request.number for request in node.requests}
        for size, digest in enumerate(("b", "a", "c")):
            blob = Blob(digest=digest, size_bytes=size)
            node.responses.put_nowait(PushOutput(number=numbers[digest], blobs=(blob,)))
        assert [await lookup for lookup in lookups] == [{"a": 1}, {"b": 0}, {"c": 2}]

    run(test)


def test_blob_is_sent_in_parts_and_rejected_part_aborts_push() -> None:
    async def test(push: ImagePush, node: FakeNode) -> None:
        await push.write("u", b"x" * (PART_BYTES + 1))
        assert [len(request.part.data) for request in node.requests if request.part] == [
            PART_BYTES,
            1,
        ]
        finishing = asyncio.create_task(push.finish("u", "sha256:0"))
        await asyncio.sleep(0)
        node.responses.put_nowait(PushOutput(problem="node w1 has no space left", is_full=True))
        with pytest.raises(NoSpace, match="w1"):
            await finishing
        with pytest.raises(NoSpace):
            await push.write("u", b"x")

    run(test)


def test_rejected_request_does_not_affect_later_requests() -> None:
    async def test(push: ImagePush, node: FakeNode) -> None:
        node.responses.put_nowait(PushOutput(number=1, problem="a blob should be another"))
        with pytest.raises(FailedPrecondition, match="should be another"):
            await push.finish("u", "sha256:0")
        node.responses.put_nowait(PushOutput(number=2))
        assert await push.find(["a"]) == {}

    run(test)


def test_lost_connection_fails_all_requests() -> None:
    async def test(push: ImagePush, node: FakeNode) -> None:
        node.responses.put_nowait(None)
        with pytest.raises(OutcomeUnknown, match="interrupted: reset"):
            await push.find(["a"])
        with pytest.raises(OutcomeUnknown):
            await push.find(["b"])

    run(test)
