"""Ablations of the selection of a mesh's relay."""

from __future__ import annotations

import pytest

from skep.manager.controllers.relay.core import selection
from tests.sim.ablations.ablation import Ablation


def _ignore_health(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(selection, "_rank", lambda node, unreachable: ())


def _ignore_the_current_relay(patch: pytest.MonkeyPatch) -> None:
    rank = selection._rank
    patch.setattr(selection, "_rank", lambda node, unreachable: (*rank(node, unreachable), node.id))


RELAYS = {
    "a failed relay is replaced": Ablation(
        _ignore_health, "failing-relays", range(1), ("another manager relays",)
    ),
    "a working relay is kept": Ablation(
        _ignore_the_current_relay, "failing-relays", range(1), ("although it was working",)
    ),
}
