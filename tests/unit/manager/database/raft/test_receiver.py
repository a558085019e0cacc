"""A leader only accepts responses from its current term."""

from __future__ import annotations

from typing import Any, cast
from unittest import mock

import pytest

from skep.manager.database.raft.consensus.receiver import Receiver
from skep.manager.database.raft.core import codec
from skep.manager.database.raft.core.log import Log

PEER = 2
TERM = 5


def receiver(engine: Any) -> tuple[Receiver, Any, Any]:
    reads, snapshots = mock.Mock(), mock.Mock()
    journal = mock.Mock(log=mock.Mock(spec=Log, last_index=10))
    node = Receiver(engine, journal, mock.Mock(), reads, snapshots, mock.Mock())
    return node, reads, snapshots


def leader(*, is_leader: bool = True) -> Any:
    return mock.Mock(term=TERM, is_leader=is_leader, commit_index=0)


def append_response(term: int) -> codec.AnyFrame:
    return codec.AppendResponse(term, 8, matched=True, reset=False)


@pytest.mark.parametrize("term", [TERM - 1, TERM + 1])
def test_append_response_from_another_term_is_ignored(term: int) -> None:
    engine = leader()
    receiver(engine)[0].receive(PEER, append_response(term))
    assert not engine.receive_append_response.called


def test_append_response_from_current_term_is_accepted() -> None:
    engine = leader()
    receiver(engine)[0].receive(PEER, append_response(TERM))
    engine.receive_append_response.assert_called_once_with(PEER, 8, matched=True, reset=False)


def test_response_from_later_term_makes_leader_step_down() -> None:
    engine = leader()
    receiver(engine)[0].receive(PEER, append_response(TERM + 1))
    engine.receive_term.assert_called_once_with(PEER, TERM + 1)


def test_follower_ignores_responses() -> None:
    engine = leader(is_leader=False)
    receiver(engine)[0].receive(PEER, append_response(TERM))
    assert not engine.receive_append_response.called


@pytest.mark.parametrize("term", [TERM - 1, TERM + 1])
def test_a_read_confirmed_in_another_term_is_not_confirmed(term: int) -> None:
    node, reads, _ = receiver(leader())
    node.receive(PEER, cast("codec.AnyFrame", codec.ReadResponse(term, 1)))
    assert not reads.receive_response.called
    node.receive(PEER, cast("codec.AnyFrame", codec.ReadResponse(TERM, 1)))
    assert reads.receive_response.called
