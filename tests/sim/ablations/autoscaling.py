"""Ablations of the safeguards of autoscaling."""

from __future__ import annotations

import pytest

from skep.manager.controllers.autoscaler.core import samples
from skep.manager.controllers.autoscaler.core.recommender import Sample
from tests.sim.ablations.ablation import Ablation
from tests.sim.cluster.load import TOO_FEW


def trust_partial_samples(patch: pytest.MonkeyPatch) -> None:
    """Take the load that the responsive nodes report for the whole load."""
    patch.setattr(
        samples, "Sample", lambda metric, total, target, *_: Sample(metric, total, target)
    )


AUTOSCALING = {
    "missing data never scales a service down": Ablation(
        trust_partial_samples, "autoscaling", range(2), (TOO_FEW,)
    ),
}
