"""Ablations of the timing of liveness kills."""

from __future__ import annotations

import pytest

from skep.manager.orchestration.dispatcher.core import statuses
from skep.worker.core import health
from tests.sim.ablations.ablation import Ablation


def _kill_at_once(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(statuses, "choose_kill_delay_ns", lambda *_: 0)


def _wait_for_the_leader(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(health, "LEADER_WAIT_S", 3600.0)


def _kill_routers_early(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(health, "ROUTER_MIN_FAILING_S", 0.0)


KILLS = {
    "routers get a minute to respond": Ablation(
        _kill_routers_early, "unresponsive-routers", range(1), ("killed within a minute",)
    ),
    "kills are staggered": Ablation(_kill_at_once, "staggered-kills", range(1), ("not staggered",)),
    "kills need no leader": Ablation(
        _wait_for_the_leader, "staggered-kills", range(1), ("was suppressed",)
    ),
}
