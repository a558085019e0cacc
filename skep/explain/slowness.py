"""Diagnoses a slow service from its metrics.

An update is reported as the cause if a metric rose after the update and stayed high.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from skep.domain.messages.history import Annotation, GetHistoryResponse, Series
from skep.domain.rows.nodes import Node
from skep.explain.advice import command, restart_command, rollback_command
from skep.explain.series import current_value, describe_release, format_value, group_by_name
from skep.explain.services import Observation
from skep.explain.text import join_names

RELEASES = ("release", "rollback")
# Minimum number of points on each side of an update for a comparison.
MIN_POINTS = 3
# A regression must exceed both this factor and an absolute increase that users would notice.
REGRESSION_FACTOR = 2.0
MIN_INCREASE: Mapping[str, float] = {"p99": 0.05, "cpu": 0.25}
# Fraction of time that a task must be throttled before it is reported.
THROTTLE_THRESHOLD = 0.2
BUSY_THRESHOLD = 0.9
NO_DATA = GetHistoryResponse(first_at_s=0, step_s=1)


class ServiceMetrics(NamedTuple):
    """The metrics of a service, its hostnames, its tasks, and the nodes."""

    service: GetHistoryResponse = NO_DATA
    hosts: GetHistoryResponse = NO_DATA
    tasks: GetHistoryResponse = NO_DATA
    nodes: GetHistoryResponse = NO_DATA


def findings(
    name: str, metrics: ServiceMetrics, nodes: Mapping[str, Node], *, is_blamed: bool = False
) -> list[Observation]:
    """Return the performance problems that a service's metrics show.

    `nodes` maps the name of each task to its node. If a release `is_blamed` for failing requests,
    busy CPUs are not reported, because they would distract from the cause.
    """
    observations: list[Observation | None] = [
        *(
            _find_regression(name, item, metrics.service.annotations, metrics.hosts)
            for item in metrics.hosts.series
        ),
    ]
    if is_blamed:
        # The release may have lowered the CPU limit.
        return list(filter(None, (*observations, _find_throttling(name, metrics.tasks))))
    observations += [
        *(
            _find_regression(name, item, metrics.service.annotations, metrics.service)
            for item in metrics.service.series
        ),
        _find_throttling(name, metrics.tasks),
        _find_hot_replica(metrics.tasks, nodes),
        *_find_busy_nodes(metrics.nodes, {node.id: node for node in nodes.values()}.values()),
    ]
    return [item for item in observations if item is not None]


def _find_regression(
    name: str, curve: Series, marks: Iterable[Annotation], response: GetHistoryResponse
) -> Observation | None:
    """Return a finding if a metric rose after the service's latest update."""
    if curve.measure not in MIN_INCREASE:
        return None
    releases = [mark for mark in marks if mark.kind in RELEASES and mark.service == name]
    if not releases:
        return None
    last = releases[-1]
    # Skip the step in which the update started, because it covers both revisions.
    index = (last.at_s - response.first_at_s) // response.step_s
    start = max(
        ((mark.at_s - response.first_at_s) // response.step_s + 1 for mark in releases[:-1]),
        default=0,
    )
    before = _without_gaps(curve.points[max(0, start) : max(0, index)])
    after = _without_gaps(curve.points[max(0, index + 1) :])
    if min(len(before), len(after)) < MIN_POINTS:
        return None
    old_median, new_median = statistics.median(before), statistics.median(after)
    if (
        new_median < REGRESSION_FACTOR * old_median
        or new_median - old_median < MIN_INCREASE[curve.measure]
    ):
        return None
    new_text, old_text = (
        format_value(curve.measure, new_median),
        format_value(curve.measure, old_median),
    )
    revision = describe_release(last)
    if curve.measure == "cpu":
        message = f"CPU usage rose from {old_text} to {new_text} CPUs with {revision}"
        about = "CPU"
    else:
        message = f"p99 latency rose from {old_text} to {new_text} with {revision}"
        about = curve.name
    return Observation(
        subject=about, message=message, advice="to roll back: " + rollback_command(name)
    )


def _find_throttling(name: str, tasks: GetHistoryResponse) -> Observation | None:
    shares = {
        slot: share
        for slot, measures in group_by_name(tasks.series).items()
        if (share := current_value(measures.get("throttled", ())) or 0.0) >= THROTTLE_THRESHOLD
    }
    if not shares:
        return None
    worst = max(shares.values())
    return Observation(
        subject=join_names(sorted(shares)),
        message=f"throttled by the CPU limit up to {worst:.0%} of the time",
        advice="to raise the limit: " + command(f"skep service update --limit-cpu N {name}"),
    )


def _find_hot_replica(tasks: GetHistoryResponse, nodes: Mapping[str, Node]) -> Observation | None:
    """Return a finding if one replica uses much more CPU than the rest."""
    used = {
        # Use all points rather than the latest, so that the finding does not flap.
        name: statistics.median(values)
        for name, measures in group_by_name(tasks.series).items()
        if (values := _without_gaps(measures.get("cpu", ())))
    }
    if len(used) < MIN_POINTS:
        return None
    name, highest = max(used.items(), key=lambda item: item[1])
    typical = statistics.median(value for task_name, value in used.items() if task_name != name)
    if highest < REGRESSION_FACTOR * typical or highest - typical < MIN_INCREASE["cpu"]:
        return None
    location = f" on node {nodes[name].name}" if name in nodes else ""
    message = (
        f"using {format_value('cpu', highest)} CPUs{location}, compared with "
        f"{format_value('cpu', typical)} for the other replicas"
    )
    return Observation(
        subject=name,
        message=message,
        advice="to replace it: " + restart_command(name, is_task=True),
    )


def _find_busy_nodes(response: GetHistoryResponse, nodes: Iterable[Node]) -> Iterable[Observation]:
    used = group_by_name(response.series)
    for node in nodes:
        cpus = node.description.cpu_nano / 1e9
        busy = current_value(used.get(node.name, {}).get("cpu", ())) or 0.0
        if cpus and busy >= BUSY_THRESHOLD * cpus:
            message = f"{format_value('cpu', busy)} of {cpus:g} CPUs are in use"
            advice = (
                command("skep top --sort cpu", "usage", node.name) + " shows what is using them"
            )
            yield Observation(subject=f"node {node.name}", message=message, advice=advice)


def _without_gaps(points: Sequence[float]) -> list[float]:
    return [point for point in points if point == point]
