"""Ablations of the checks that precede a join or a promotion."""

from __future__ import annotations

import pytest

from skep.manager.api.preflight.core import verdict
from skep.manager.api.preflight.service import Preflight
from skep.manager.cluster.leader.client import catch_up
from tests.sim.ablations.ablation import Ablation


def _reject_on_any_failure(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(verdict, "_all_fail", lambda checks, failed: True)


def _require_no_port(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(verdict, "_is_required", lambda subject, check: False)


def _catch_up_on_followers(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Preflight, "_catch_up", lambda self: catch_up(self.store))


PREFLIGHT = {
    "another node's fault does not reject a candidate": Ablation(
        _reject_on_any_failure, "preflight", range(6), ("a usable machine is rejected",)
    ),
    "a blocked required port rejects a candidate": Ablation(
        _require_no_port, "preflight", range(1), ("an unusable machine is not rejected",)
    ),
    "followers serve the preflight checks": Ablation(
        _catch_up_on_followers, "preflight", range(1), ("does not serve the checks",)
    ),
}
