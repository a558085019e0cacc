"""Linearizable reads and the confirmation rounds they wait for."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any
from unittest import mock

import pytest

from skep.manager.database.raft.consensus.reads import Reads
from skep.manager.database.raft.core.codec import AnyFrame, ReadProbe, ReadResponse
from skep.manager.database.raft.core.log import Base, Log
from skep.manager.database.raft.core.model import NotLeader, Settings
from tests.support.members import members

ME = 9
TERM = 5


class Harness:
    """A leader's `Reads` with a record of sent probes."""

    def __init__(self, *peers: int) -> None:
        self.engine: Any = mock.Mock(term=TERM, applied_index=7)
        self.journal: Any = mock.Mock()
        self.sent: list[tuple[int, AnyFrame]] = []
        self.now_s = 100.0
        context: Any = mock.Mock(me=ME, settings=Settings())
        context.env.now = lambda: self.now_s
        self.reads = Reads(
            context, self.engine, self.journal, lambda peer, frame: self.sent.append((peer, frame))
        )
        self.set_voters(*peers)

    def set_voters(self, *peers: int) -> None:
        """Set the other voters in the cluster."""
        self.journal.log = Log(Base(1, 0, members(ME, *peers)))

    def confirm(self, peer: int, round_: int) -> None:
        self.reads.receive_response(peer, ReadResponse(TERM, round_))


def with_reads(test: Callable[[Harness], Coroutine[Any, Any, None]], *peers: int) -> None:
    async def main() -> None:
        await test(Harness(*peers))

    asyncio.run(main())


def test_a_read_waits_for_a_majority() -> None:
    async def test(harness: Harness) -> None:
        read = harness.reads.add()
        harness.reads.pump()
        assert harness.sent == [(peer, ReadProbe(TERM, 1)) for peer in (1, 2, 3, 4)]
        harness.confirm(1, 1)
        harness.confirm(1, 1)
        assert not read.done()
        harness.confirm(2, 1)
        assert read.result() == 7

    with_reads(test, 1, 2, 3, 4)


def test_sole_voter_sends_no_probes() -> None:
    async def test(harness: Harness) -> None:
        read = harness.reads.add()
        harness.reads.pump()
        assert read.result() == 7
        assert harness.sent == []

    with_reads(test)


def test_read_added_during_a_round_waits_for_the_next() -> None:
    async def test(harness: Harness) -> None:
        first = harness.reads.add()
        harness.reads.pump()
        second = harness.reads.add()
        harness.engine.applied_index = 8
        harness.reads.pump()
        assert harness.sent == [(1, ReadProbe(TERM, 1)), (2, ReadProbe(TERM, 1))]
        harness.confirm(1, 1)
        assert first.result() == 7
        assert not second.done()
        harness.reads.pump()
        harness.confirm(1, 1)
        assert not second.done(), "this response belongs to the first round"
        harness.confirm(1, 2)
        assert second.result() == 8
        harness.now_s += 10.0
        harness.sent.clear()
        harness.reads.pump()
        assert harness.sent == []

    with_reads(test, 1, 2)


def test_round_without_response_is_retried() -> None:
    async def test(harness: Harness) -> None:
        harness.reads.add()
        harness.reads.pump()
        harness.reads.pump()
        assert harness.sent == [(1, ReadProbe(TERM, 1))]
        harness.now_s += 2 * Settings().heartbeat_s
        harness.reads.pump()
        assert harness.sent == [(1, ReadProbe(TERM, 1))] * 2

    with_reads(test, 1)


def test_all_reads_fail_when_leadership_is_lost() -> None:
    async def test(harness: Harness) -> None:
        reads = [harness.reads.add()]
        harness.reads.pump()
        reads.append(harness.reads.add())
        harness.reads.fail_all(2)
        for read in reads:
            with pytest.raises(NotLeader) as raised:
                read.result()
            assert raised.value.leader == 2
        harness.confirm(1, 1)

    with_reads(test, 1, 2)


def test_only_current_voters_count() -> None:
    async def test(harness: Harness) -> None:
        read = harness.reads.add()
        harness.reads.pump()
        harness.set_voters(2, 3)
        harness.confirm(1, 1)
        harness.confirm(8, 1)
        assert not read.done()
        harness.set_voters(1, 2, 3)
        harness.confirm(1, 1)
        assert not read.done()
        harness.set_voters(1, 2)
        harness.confirm(1, 1)
        assert read.result() == 7

    with_reads(test, 1, 2)
