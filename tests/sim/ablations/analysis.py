"""Ablations of the safeguards in the judge of automatic canaries."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from skep.domain.base import replace
from skep.domain.messages.livemetrics import BucketCounts
from skep.domain.rows.analysis import CanaryAnalysis
from skep.domain.rows.canary import CanaryStatus
from skep.domain.spec.canary import CanaryPolicy
from skep.manager.controllers.analysis.core import dependents, evidence, judge
from skep.manager.orchestration.services import canary
from skep.manager.workloads.resources.core import evidence_sources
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


def _count_4xx_as_successes(patch: pytest.MonkeyPatch) -> None:
    observe = judge.observe

    def observe_successes(
        analysis: CanaryAnalysis,
        policy: CanaryPolicy,
        status: CanaryStatus,
        interval: judge.Interval,
    ) -> CanaryAnalysis:
        buckets = [replace(counts, rejected=0) for counts in interval.buckets]
        return observe(analysis, policy, status, interval._replace(buckets=buckets))

    patch.setattr(judge, "observe", observe_successes)


def _trust_cookies(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(judge, "_is_beyond_clients", lambda _: True)


def _trust_all_evidence(patch: pytest.MonkeyPatch) -> None:
    _trust_cookies(patch)
    patch.setattr(judge, "_may_be_fabricated", lambda *_: False)


def _keep_share(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(canary, "withdraw", canary.hold)


def _ablate_evidence(remove: Callable[[pytest.MonkeyPatch], None], words: str) -> Ablation:
    return Ablation(remove, "canary-evidence", range(1), (words,))


ANALYSIS = {
    "4xx responses are not successes": _ablate_evidence(
        _count_4xx_as_successes, "denying was promoted"
    ),
    "fabricable evidence rolls nothing back": _ablate_evidence(
        _trust_all_evidence, "denying was aborted"
    ),
    "errors aimed at a canary roll nothing back": _ablate_evidence(
        _trust_cookies, "attacked was aborted"
    ),
    "a suspected canary loses its traffic": _ablate_evidence(_keep_share, "denying was paused"),
    "dependents judge an internal canary": _ablate_evidence(
        lambda patch: patch.setattr(evidence_sources, "_find_dependents", lambda *_: ()),
        "failing was paused",
    ),
    "an uncalled canary is not promoted": _ablate_evidence(
        lambda patch: patch.setattr(dependents, "find_gap", lambda *_: ""), "uncalled was promoted"
    ),
    "health alone promotes no canary": _ablate_evidence(
        lambda patch: patch.setattr(CanaryPolicy, "promotes_on_health", True), "was promoted"
    ),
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
