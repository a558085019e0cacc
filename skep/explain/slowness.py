"""Diagnoses a slow service from its metrics.

An update is reported as the cause if a metric rose with it and stayed high.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from skep.domain import wire_text
from skep.domain.messages.history import Curve, GetHistoryResponse, Mark
from skep.domain.rows.nodes import Node
from skep.explain.advice import command, restart_command, rollback_command
from skep.explain.curves import amount, by_name, present
from skep.explain.services import Observation
from skep.explain.text import listed

RELEASES = ("release", "rollback")
# Minimum number of points on each side of an update for a comparison.
LEAST_POINTS = 3
# A regression must exceed both this factor and an absolute increase that users would notice.
TIMES = 2.0
LEAST: Mapping[str, float] = {"p99": 0.05, "cpu": 0.25}
# Fraction of time that a task must be throttled before it is reported.
HELD_BACK = 0.2
BUSY = 0.9
NOTHING = GetHistoryResponse(first_s=0, step_s=1)


class Past(NamedTuple):
    """The metrics of a service, its hostnames, its tasks, and the nodes."""

    service: GetHistoryResponse = NOTHING
    hosts: GetHistoryResponse = NOTHING
    tasks: GetHistoryResponse = NOTHING
    nodes: GetHistoryResponse = NOTHING


def findings(name: str, past: Past, nodes: Mapping[str, Node]) -> list[Observation]:
    """Return the performance problems that a service's metrics show.

    `nodes` maps the name of each task to its node.
    """
    observations = [
        *(_since(name, item, past.service.marks, past.hosts) for item in past.hosts.curves),
        *(_since(name, item, past.service.marks, past.service) for item in past.service.curves),
        _held_back(name, past.tasks),
        _greedy(past.tasks, nodes),
        *_busy(past.nodes, {node.id: node for node in nodes.values()}.values()),
    ]
    return [item for item in observations if item is not None]


def _since(
    name: str, curve: Curve, marks: Iterable[Mark], answer: GetHistoryResponse
) -> Observation | None:
    """Return a finding if a metric rose after the service's latest update."""
    if curve.measure not in LEAST:
        return None
    releases = [mark for mark in marks if mark.what in RELEASES and mark.service == name]
    if not releases:
        return None
    last = releases[-1]
    # Skip the step in which the update started, because it covers both revisions.
    index = (last.at_s - answer.first_s) // answer.step_s
    start = max(
        ((mark.at_s - answer.first_s) // answer.step_s + 1 for mark in releases[:-1]), default=0
    )
    before = _known(curve.points[max(0, start) : max(0, index)])
    after = _known(curve.points[max(0, index + 1) :])
    if min(len(before), len(after)) < LEAST_POINTS:
        return None
    old_median, new_median = statistics.median(before), statistics.median(after)
    if new_median < TIMES * old_median or new_median - old_median < LEAST[curve.measure]:
        return None
    new_text, old_text = amount(curve.measure, new_median), amount(curve.measure, old_median)
    revision = wire_text.annotated_revision(last.text)
    if curve.measure == "cpu":
        message = f"CPU usage rose from {old_text} to {new_text} CPUs with {revision}"
        about = "CPU"
    else:
        message = f"p99 latency rose from {old_text} to {new_text} with {revision}"
        about = curve.name
    return Observation(about=about, what=message, advice="to roll back: " + rollback_command(name))


def _held_back(name: str, tasks: GetHistoryResponse) -> Observation | None:
    shares = {
        slot: share
        for slot, measures in by_name(tasks.curves).items()
        if (share := present(measures.get("throttled", ())) or 0.0) >= HELD_BACK
    }
    if not shares:
        return None
    worst = max(shares.values())
    return Observation(
        about=listed(sorted(shares)),
        what=f"throttled by the CPU limit up to {worst:.0%} of the time",
        advice="to raise the limit: " + command(f"skep service update --limit-cpu N {name}"),
    )


def _greedy(tasks: GetHistoryResponse, nodes: Mapping[str, Node]) -> Observation | None:
    """Return a finding if one replica uses much more CPU than the rest."""
    used = {
        # Use all points rather than the latest, so that the finding does not flap.
        name: statistics.median(values)
        for name, measures in by_name(tasks.curves).items()
        if (values := _known(measures.get("cpu", ())))
    }
    if len(used) < LEAST_POINTS:
        return None
    name, highest = max(used.items(), key=lambda item: item[1])
    typical = statistics.median(value for task_name, value in used.items() if task_name != name)
    if highest < TIMES * typical or highest - typical < LEAST["cpu"]:
        return None
    location = f" on node {nodes[name].name}" if name in nodes else ""
    message = (
        f"using {amount('cpu', highest)} CPUs{location}, compared with {amount('cpu', typical)} "
        "for the other replicas"
    )
    return Observation(about=name, what=message, advice="to replace it: " + restart_command(name))


def _busy(answer: GetHistoryResponse, nodes: Iterable[Node]) -> Iterable[Observation]:
    used = by_name(answer.curves)
    for node in nodes:
        cpus = node.description.cpu_nano / 1e9
        busy = present(used.get(node.name, {}).get("cpu", ())) or 0.0
        if cpus and busy >= BUSY * cpus:
            message = f"{amount('cpu', busy)} of {cpus:g} CPUs are in use"
            advice = (
                command("skep top --sort cpu", "usage", node.name) + " shows what is using them"
            )
            yield Observation(about=f"node {node.name}", what=message, advice=advice)


def _known(points: Sequence[float]) -> list[float]:
    return [point for point in points if point == point]
