"""Ablations of the safeguards in the judge of automatic canaries."""

from __future__ import annotations

import pytest

from skep.domain.messages.livemetrics import BucketCounts
from skep.domain.rows.analysis import CanaryAnalysis
from skep.domain.rows.canary import CanaryStatus
from skep.domain.spec.canary import CanaryPolicy
from skep.manager.controllers.analysis.core import evidence, judge
from tests.sim.ablations.ablation import Ablation


def _omit_no_bucket(patch: pytest.MonkeyPatch) -> None:
    start_share = evidence.start_share
    patch.setattr(evidence, "start_share", lambda *arguments: start_share(*arguments)[:1])


def _treat_requests_as_independent(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(evidence, "ERRORS_S", 0.001)


def _treat_no_data_as_no_requests(patch: pytest.MonkeyPatch) -> None:
    observe = judge.observe

    def observe_zeros(
        analysis: CanaryAnalysis,
        policy: CanaryPolicy,
        status: CanaryStatus,
        interval: judge.Interval,
    ) -> CanaryAnalysis:
        buckets = (*interval.buckets, BucketCounts(revision=status.revision, bucket=0))
        return observe(
            analysis, policy, status, interval._replace(buckets=buckets, is_complete=True)
        )

    patch.setattr(judge, "observe", observe_zeros)


ANALYSIS = {
    "one client cannot fail a canary": Ablation(
        _omit_no_bucket, "judged-canaries", range(2), ("good canary was not promoted",)
    ),
    "one backlog cannot fail a canary": Ablation(
        _treat_requests_as_independent,
        "judged-canaries",
        range(2),
        ("good canary was not promoted",),
    ),
    "missing metrics promote no canary": Ablation(
        _treat_no_data_as_no_requests,
        "judged-canaries",
        range(2),
        ("bad canary was not rolled back",),
    ),
}
