"""Linearizable reads: which read waits for which round."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any
from unittest import mock

import pytest

from skep.manager.raft.consensus.reads import Reads
from skep.manager.raft.core.codec import AnyFrame, ReadProbe, ReadResponse
from skep.manager.raft.core.log import Base, Log
from skep.manager.raft.core.model import NotLeader, Settings
from tests.support.members import members

ME = 9
TERM = 5


class Desk:
    """The reads on a leader, and the sent questions."""

    def __init__(self, *others: int) -> None:
        self.engine: Any = mock.Mock(term=TERM, applied_index=7)
        self.journal: Any = mock.Mock()
        self.sent: list[tuple[int, AnyFrame]] = []
        self.now_s = 100.0
        context: Any = mock.Mock(me=ME, settings=Settings())
        context.env.now = lambda: self.now_s
        self.reads = Reads(
            context, self.engine, self.journal, lambda peer, frame: self.sent.append((peer, frame))
        )
        self.vote(*others)

    def vote(self, *others: int) -> None:
        """Make these the other voters."""
        self.journal.log = Log(Base(1, 0, members(ME, *others)))

    def confirm(self, peer: int, round_: int) -> None:
        self.reads.receive_response(peer, ReadResponse(TERM, round_))


def with_reads(test: Callable[[Desk], Coroutine[Any, Any, None]], *others: int) -> None:
    async def main() -> None:
        await test(Desk(*others))

    asyncio.run(main())


def test_a_read_waits_for_a_majority() -> None:
    async def test(desk: Desk) -> None:
        read = desk.reads.add()
        desk.reads.pump()
        assert desk.sent == [(peer, ReadProbe(TERM, 1)) for peer in (1, 2, 3, 4)]
        desk.confirm(1, 1)
        desk.confirm(1, 1)
        assert not read.done()
        desk.confirm(2, 1)
        assert read.result() == 7

    with_reads(test, 1, 2, 3, 4)


def test_the_only_voter_asks_no_other() -> None:
    async def test(desk: Desk) -> None:
        read = desk.reads.add()
        desk.reads.pump()
        assert read.result() == 7
        assert desk.sent == []

    with_reads(test)


def test_a_read_that_comes_in_during_a_round_waits_for_the_next() -> None:
    async def test(desk: Desk) -> None:
        first = desk.reads.add()
        desk.reads.pump()
        second = desk.reads.add()
        desk.engine.applied_index = 8
        desk.reads.pump()
        assert desk.sent == [(1, ReadProbe(TERM, 1)), (2, ReadProbe(TERM, 1))]
        desk.confirm(1, 1)
        assert first.result() == 7
        assert not second.done()
        desk.reads.pump()
        desk.confirm(1, 1)
        assert not second.done(), "that answers the first round"
        desk.confirm(1, 2)
        assert second.result() == 8
        desk.now_s += 10.0
        desk.sent.clear()
        desk.reads.pump()
        assert desk.sent == []

    with_reads(test, 1, 2)


def test_an_unanswered_round_is_repeated() -> None:
    async def test(desk: Desk) -> None:
        desk.reads.add()
        desk.reads.pump()
        desk.reads.pump()
        assert desk.sent == [(1, ReadProbe(TERM, 1))]
        desk.now_s += 2 * Settings().heartbeat_s
        desk.reads.pump()
        assert desk.sent == [(1, ReadProbe(TERM, 1))] * 2

    with_reads(test, 1)


def test_all_reads_fail_when_leadership_is_lost() -> None:
    async def test(desk: Desk) -> None:
        reads = [desk.reads.add()]
        desk.reads.pump()
        reads.append(desk.reads.add())
        desk.reads.fail_all(2)
        for read in reads:
            with pytest.raises(NotLeader) as raised:
                read.result()
            assert raised.value.leader == 2
        desk.confirm(1, 1)

    with_reads(test, 1, 2)


def test_only_present_voters_count() -> None:
    async def test(desk: Desk) -> None:
        read = desk.reads.add()
        desk.reads.pump()
        desk.vote(2, 3)
        desk.confirm(1, 1)
        desk.confirm(8, 1)
        assert not read.done()
        desk.vote(1, 2, 3)
        desk.confirm(1, 1)
        assert not read.done()
        desk.vote(1, 2)
        desk.confirm(1, 1)
        assert read.result() == 7

    with_reads(test, 1, 2)
