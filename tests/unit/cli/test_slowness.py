"""Tests for diagnosing why a running service is slow."""

from __future__ import annotations

from collections.abc import Sequence

from skep.domain.base import replace
from skep.domain.messages.history import Annotation, GetHistoryResponse, Series
from skep.explain.advice import Action
from skep.explain.services import Finding, render_findings
from skep.explain.slowness import ServiceMetrics, findings
from tests.unit.manager.build import node

FIRST_S, STEP_S = 1000, 10


def history(
    *series: tuple[str, str, Sequence[float]], annotations: Sequence[Annotation] = ()
) -> GetHistoryResponse:
    return GetHistoryResponse(
        first_at_s=FIRST_S,
        step_s=STEP_S,
        series=tuple(
            Series(name=name, measure=measure, points=tuple(points))
            for name, measure, points in series
        ),
        annotations=tuple(annotations),
    )


def release(step: int, revision: int, what: str = "release") -> Annotation:
    at_s = FIRST_S + step * STEP_S + 3
    return Annotation(
        at_s=at_s, kind=what, text=f"revision {revision}", service="web", revision=revision
    )


def test_latency_regression_names_the_revision() -> None:
    slow = ("shop.example.org", "p99", [0.04] * 10 + [0.9] * 10)
    service = history(annotations=[release(0, 6), release(9, 7)])
    [finding] = findings("web", ServiceMetrics(service=service, hosts=history(slow)), {})
    assert render_findings([finding], "")[0] == Finding(
        subject="shop.example.org",
        message="p99 latency rose from 40 ms to 900 ms with revision 7",
        advice="to roll back: skep service rollback web",
        actions=(Action(name="rollback", ref="web"),),
    )
    # A spike, a negligible change and a change without a release are not regressions.
    for points in ([0.04] * 10 + [0.9] * 3 + [0.04] * 7, [0.01] * 10 + [0.03] * 10):
        unaffected = history(("shop.example.org", "p99", points))
        assert not findings("web", ServiceMetrics(service=service, hosts=unaffected), {})
    assert not findings("web", ServiceMetrics(service=history(), hosts=history(slow)), {})


def test_no_finding_with_too_few_samples_after_a_release() -> None:
    series = ("web", "cpu", [0.1] * 18 + [3.0] * 2)
    assert not findings(
        "web", ServiceMetrics(service=history(series, annotations=[release(17, 2)])), {}
    )


def test_cpu_regression_names_the_revision() -> None:
    series = ("web", "cpu", [0.2] * 10 + [1.9] * 10)
    [finding] = findings(
        "web", ServiceMetrics(service=history(series, annotations=[release(9, 2)])), {}
    )
    assert finding.message == "CPU usage rose from 0.20 to 1.90 CPUs with revision 2"


def test_throttling_outlier_replicas_and_busy_nodes() -> None:
    tasks = history(
        ("web.1", "cpu", [0.2] * 5),
        ("web.2", "cpu", [0.2] * 5),
        ("web.3", "cpu", [2.0] * 5),
        ("web.1", "throttled", [0.0] * 5),
        ("web.3", "throttled", [0.6] * 5),
    )
    n1 = node("n1")
    four_cpu_node = replace(n1, description=replace(n1.description, cpu_nano=4_000_000_000))
    nodes = history(("n1", "cpu", [3.9] * 5), ("n2", "cpu", [1.0] * 5))
    nodes_by_task = {"web.1": four_cpu_node, "web.2": four_cpu_node, "web.3": node("n2")}
    throttled, outlier, busy = findings(
        "web", ServiceMetrics(tasks=tasks, nodes=nodes), nodes_by_task
    )
    assert (throttled.subject, throttled.message) == (
        "web.3",
        "throttled by the CPU limit up to 60% of the time",
    )
    assert outlier.subject == "web.3"
    assert (
        outlier.message == "using 2.00 CPUs on node n2, compared with 0.20 for the other replicas"
    )
    assert (busy.subject, busy.message) == ("node n1", "3.90 of 4 CPUs are in use")


def test_busy_nodes_do_not_distract_from_a_release_that_fails_requests() -> None:
    metrics = ServiceMetrics(nodes=history(("n1", "cpu", [3.9] * 5)))
    assert findings("web", metrics, {"web.1": node("n1")})
    assert not findings("web", metrics, {"web.1": node("n1")}, is_blamed=True)
