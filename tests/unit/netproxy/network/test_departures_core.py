"""Which tasks count as gone, and when their connections may be reset."""

from __future__ import annotations

import pytest

from skep.domain.base import replace
from skep.domain.messages.endpoints import Endpoint
from skep.netproxy.network.core.departures import Action, decide, find_departed
from tests.unit.netproxy.network.endpoints import N2, WEB, task

SERVING = task("t1", N2, app="10.0.1.4")
UNREADY = replace(SERVING, name_rank=1)
LOST = replace(UNREADY, is_dormant=True)
SUCCESSOR = replace(task("t2", N2, app="10.0.1.4"), name_rank=2)
WAITING = replace(SUCCESSOR, is_dormant=True)


@pytest.mark.parametrize(
    ("before", "after", "is_gone"),
    [
        ((SERVING,), (), True),
        ((SERVING,), (SUCCESSOR,), True),
        ((LOST,), (SUCCESSOR,), True),
        ((SERVING,), (UNREADY,), False),
        ((SERVING,), (LOST,), False),
        ((SERVING,), (replace(SERVING, is_health_unknown=True),), False),
        ((UNREADY, WAITING), (UNREADY,), False),
    ],
)
def test_only_a_task_that_has_left_the_stream_is_gone(
    before: tuple[Endpoint, ...], after: tuple[Endpoint, ...], is_gone: bool
) -> None:
    old, new = (
        {WEB.service_id: replace(WEB, endpoints=(), inactive_endpoints=tasks)}
        for tasks in (before, after)
    )
    assert tuple(find_departed(old, new)) == (SERVING.attachments if is_gone else ())


def test_silence_resets_only_if_no_successor_can_be_running() -> None:
    assert decide(None, is_answering=False, is_node_answering=True) is Action.RESET
    assert decide(None, is_answering=True, is_node_answering=True) is Action.VERIFY
    assert decide(SUCCESSOR, is_answering=False, is_node_answering=True) is Action.RESET
    assert decide(SUCCESSOR, is_answering=False, is_node_answering=False) is Action.RETRY
    assert decide(SERVING, is_answering=False, is_node_answering=True) is Action.RETRY
