"""Links between managers: which frames are received, and when frames are sent."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from types import SimpleNamespace
from typing import Any, cast

from skep.manager.database.raft.consensus.links import LinkHooks, Links
from skep.manager.database.raft.context import Tasks
from skep.manager.database.raft.core.codec import (
    VERSION,
    AnyFrame,
    AppendResponse,
    Heartbeat,
    Hello,
    Refused,
    VoteResponse,
    encode,
)
from skep.manager.database.raft.core.members import Member, sorted_members
from skep.manager.database.raft.core.model import Settings
from skep.runtime.env import real_env
from tests.unit.manager.database.raft.support import settle
from tests.unit.manager.streams import FakeStream

DEADLINE_S = 60.0
FRAME = VoteResponse(1, pre=False)


class Harness:
    """Manager 1's link to manager 2, with a journal where the test controls durability."""

    def __init__(self) -> None:
        self.received: asyncio.Queue[AnyFrame] = asyncio.Queue()
        self.deferred_sends: list[Callable[[], None]] = []
        self.stream = FakeStream()
        self.errors: list[BaseException] = []
        env = real_env("m1", cast(Any, None), cast(Any, None))
        tasks = Tasks(env, self.errors.append)
        context: Any = SimpleNamespace(env=env, cluster="c", me=1, settings=Settings(), tasks=tasks)
        members = sorted_members(Member(n, "a", True, f"n{n}", f"m{n}", "c") for n in (1, 2))
        journal: Any = SimpleNamespace(
            identity="j",
            log=SimpleNamespace(members=members),
            when_durable=self.deferred_sends.append,
        )
        hooks = LinkHooks(
            ready=lambda peer: None,
            blocked=lambda peer: None,
            lost=lambda peer: None,
            received=lambda peer, frame: self.received.put_nowait(frame),
            evicted=lambda why: None,
            rejection_reason=lambda caller, raft_id, is_member: "",
        )
        self.links = Links(context, cast(Any, None), journal, hooks)
        self.serving = env.spawn("link", self.links._accept(self.stream))

    async def connect(self) -> None:
        """Deliver a hello and FRAME from manager 2."""
        for frame in (Hello(VERSION, "c", 2), FRAME):
            self.stream.deliver_bytes(encode(frame))
        assert await self.received.get() == FRAME

    async def close(self) -> None:
        self.stream.hang_up()
        await self.serving
        assert self.errors == []


def with_link(test: Callable[[Harness], Coroutine[Any, Any, None]]) -> None:
    async def main() -> None:
        async with asyncio.timeout(DEADLINE_S):
            harness = Harness()
            await harness.connect()
            await test(harness)

    asyncio.run(main())


def test_frames_of_a_removed_manager_are_ignored() -> None:
    async def test(harness: Harness) -> None:
        harness.links.evict((2,))
        harness.stream.deliver_bytes(encode(FRAME))
        await harness.close()
        assert harness.received.empty()
        refused = Refused(harness.links._rejection_reason(2, ""), is_final=True)
        assert encode(refused) in harness.stream.sent

    with_link(test)


def test_only_frames_that_require_durability_wait_for_the_disk() -> None:
    async def test(harness: Harness) -> None:
        response = AppendResponse(1, 3, matched=True, reset=False)
        harness.links.send(2, response)
        harness.links.send(2, Heartbeat(1))
        await settle()
        assert harness.stream.sent[1:] == [encode(Heartbeat(1))]
        [send] = harness.deferred_sends
        send()
        await settle()
        assert harness.stream.sent[2:] == [encode(response)]
        await harness.close()

    with_link(test)


def test_frame_is_sent_immediately_unless_others_are_queued() -> None:
    async def test(harness: Harness) -> None:
        harness.links.send(2, Heartbeat(1))
        assert harness.stream.sent[1:] == [encode(Heartbeat(1))]
        harness.stream.is_stuck = True
        harness.links.send(2, Heartbeat(2))
        harness.stream.is_stuck = False
        harness.links.send(2, Heartbeat(3))
        assert len(harness.stream.sent) == 2
        await settle()
        assert harness.stream.sent[2:] == [encode(Heartbeat(2)), encode(Heartbeat(3))]
        await harness.close()

    with_link(test)
