"""Explains why a service runs, but slowly, from its history.

A release counts as the cause where a curve has risen with it, and stayed there.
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
# So many points on both sides of a release say how it was before and after.
LEAST_POINTS = 3
# How much more counts as a change, and how much of it people notice.
TIMES = 2.0
LEAST: Mapping[str, float] = {"p99": 0.05, "cpu": 0.25}
# The part of the time in which a limit keeps a task waiting that is worth a word.
HELD_BACK = 0.2
BUSY = 0.9
NOTHING = GetHistoryResponse(first_s=0, step_s=1)


class Past(NamedTuple):
    """The history of a service: its own, and that of its host names, its tasks, and all nodes."""

    service: GetHistoryResponse = NOTHING
    hosts: GetHistoryResponse = NOTHING
    tasks: GetHistoryResponse = NOTHING
    nodes: GetHistoryResponse = NOTHING


def findings(name: str, past: Past, nodes: Mapping[str, Node]) -> list[Observation]:
    """Reasons why a service is slow, or greedy, as far as its history shows them. `nodes` are
    those of its tasks, by the tasks' names."""
    found = [
        *(_since(name, each, past.service.marks, past.hosts) for each in past.hosts.curves),
        *(_since(name, each, past.service.marks, past.service) for each in past.service.curves),
        _held_back(name, past.tasks),
        _greedy(past.tasks, nodes),
        *_busy(past.nodes, {node.id: node for node in nodes.values()}.values()),
    ]
    return [each for each in found if each is not None]


def _since(
    name: str, curve: Curve, marks: Iterable[Mark], answer: GetHistoryResponse
) -> Observation | None:
    """The release with which a curve has risen."""
    if curve.measure not in LEAST:
        return None
    releases = [mark for mark in marks if mark.what in RELEASES and mark.service == name]
    if not releases:
        return None
    last = releases[-1]
    # The step in which it began has a part of both.
    place = (last.at_s - answer.first_s) // answer.step_s
    begin = max(
        ((each.at_s - answer.first_s) // answer.step_s + 1 for each in releases[:-1]), default=0
    )
    before = _known(curve.points[max(0, begin) : max(0, place)])
    after = _known(curve.points[max(0, place + 1) :])
    if min(len(before), len(after)) < LEAST_POINTS:
        return None
    was, now = statistics.median(before), statistics.median(after)
    if now < TIMES * was or now - was < LEAST[curve.measure]:
        return None
    shown, past = amount(curve.measure, now), amount(curve.measure, was)
    revision = wire_text.annotated_revision(last.text)
    if curve.measure == "cpu":
        what = f"uses {shown} processors since {revision}, and {past} before"
        about = "processors"
    else:
        what = f"99 % of the answers take up to {shown} since {revision}, and {past} before"
        about = curve.name
    return Observation(about=about, what=what, advice="to go back: " + rollback_command(name))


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
        what=f"its limit of processors keeps it waiting, up to {worst:.0%} of the time",
        advice="to allow more: " + command(f"skep service update --limit-cpu N {name}"),
    )


def _greedy(tasks: GetHistoryResponse, nodes: Mapping[str, Node]) -> Observation | None:
    """A replica that works much harder than the others."""
    used = {
        # Of all points, or the finding would come and go.
        name: statistics.median(known)
        for name, measures in by_name(tasks.curves).items()
        if (known := _known(measures.get("cpu", ())))
    }
    if len(used) < LEAST_POINTS:
        return None
    name, most = max(used.items(), key=lambda item: item[1])
    others = statistics.median(value for each, value in used.items() if each != name)
    if most < TIMES * others or most - others < LEAST["cpu"]:
        return None
    where = f" on node {nodes[name].name}" if name in nodes else ""
    what = f"uses {amount('cpu', most)} processors{where}, and the others {amount('cpu', others)}"
    return Observation(about=name, what=what, advice="to replace it: " + restart_command(name))


def _busy(answer: GetHistoryResponse, nodes: Iterable[Node]) -> Iterable[Observation]:
    used = by_name(answer.curves)
    for node in nodes:
        cpus = node.description.cpu_nano / 1e9
        busy = present(used.get(node.name, {}).get("cpu", ())) or 0.0
        if cpus and busy >= BUSY * cpus:
            what = f"{amount('cpu', busy)} of its {cpus:g} processors are in use"
            advice = command("skep top --sort cpu", "usage", node.name) + " shows by what"
            yield Observation(about=f"node {node.name}", what=what, advice=advice)


def _known(points: Sequence[float]) -> list[float]:
    return [each for each in points if each == each]
