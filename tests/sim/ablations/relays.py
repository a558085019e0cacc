"""Ablations of the selection of a mesh's relay."""

from __future__ import annotations

import pytest

from skep.manager.controllers.relay import actor
from skep.manager.controllers.relay.core import selection
from tests.sim.ablations.ablation import Ablation


def _ignore_health(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(selection, "_rank", lambda *_: ())


def _ignore_the_current_relay(patch: pytest.MonkeyPatch) -> None:
    rank = selection._rank
    patch.setattr(selection, "_rank", lambda node, *state: (*rank(node, *state), (node.id, 0.0)))


def _ignore_paths(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(actor, "measure_reach", lambda *_: {})


RELAYS = {
    "the relayed nodes can reach the relay": Ablation(
        _ignore_paths, "poor-relays", range(1), ("the relay leaves",)
    ),
    "a failed relay is replaced": Ablation(
        _ignore_health, "failing-relays", range(1), ("another manager relays",)
    ),
    "a working relay is kept": Ablation(
        _ignore_the_current_relay, "failing-relays", range(1), ("although it was working",)
    ),
}
