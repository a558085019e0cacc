"""Ablations of the failover estimate."""

from __future__ import annotations

from skep.manager.api.control.core import failover
from tests.sim.ablations.ablation import Ablation
from tests.sim.scenarios.failover import NOT_RECOVERED, NOT_SAFE


def _stub(owner: object, name: str, result: object, word: str) -> Ablation:
    return Ablation(
        lambda patch: patch.setattr(owner, name, lambda *_: result), "failover", range(10), (word,)
    )


FAILOVER = {
    "the failover estimate considers tasks on other nodes": _stub(
        failover._Loss, "find_threat", None, NOT_SAFE
    ),
    "the failover estimate considers placement": _stub(
        failover._Estimator, "_find_placement_outage", None, NOT_RECOVERED
    ),
    "the failover estimate considers competing replacements": _stub(
        failover._Rivals, "count_to_fill", 1000, NOT_RECOVERED
    ),
    "the failover estimate includes the fencing time": _stub(
        failover, "fencing_delay_s", None, NOT_RECOVERED
    ),
}
