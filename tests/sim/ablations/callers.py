"""Ablations of the safeguards for the callers of a task that loses its traffic."""

from __future__ import annotations

import pytest

from skep.manager.orchestration.dispatcher.core import statuses
from skep.manager.orchestration.dispatcher.draining import DrainCoordinator
from skep.worker.core import stopping
from tests.sim.ablations.ablation import Ablation


def _ignore_late_routers(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(DrainCoordinator, "_awaits_routers", lambda *_: False)


def _stop_at_the_deadline(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(stopping, "is_routed", lambda _: False)


def _drop_busy_stops(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(statuses, "record_busy_stop", lambda *_: None)


CALLERS = {
    "the leader waits for late routers": Ablation(
        _ignore_late_routers, "callers", range(1), ("a router still had it",)
    ),
    "a routed task waits for the leader": Ablation(
        _stop_at_the_deadline, "callers", range(1), ("a router still had it",)
    ),
    "busy connections are reported": Ablation(
        _drop_busy_stops, "callers", range(1), ("was not reported",)
    ),
}
