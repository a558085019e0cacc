"""Describes the estimate of what the loss of each node would stop."""

from __future__ import annotations

from typing import NamedTuple

from skep.domain.messages.failover import FailoverEstimate, OutageRecovery, PredictedOutage
from skep.explain.text import format_duration, join_names, pluralize, printable

ROWS_SHOWN = 20
SERVICES_SHOWN = 3


class FailoverTable(NamedTuple):
    """An estimate for display. Its size does not depend on the size of the cluster."""

    rows: list[tuple[str, str, str, str]]
    """The node, services, downtime and cause of the worst outages, by node."""
    remedies: list[str]
    """One for each cause in `rows`."""
    notes: list[str]


def describe_downtime(outage: PredictedOutage) -> str:
    """Return how long an outage lasts, such as "about 6 s"."""
    if outage.recovery is OutageRecovery.AUTOMATIC:
        return f"about {format_duration(outage.downtime_ns)}"
    return "until it returns" if outage.recovery is OutageRecovery.MANUAL else "unknown"


def describe_cause(outage: PredictedOutage) -> str:
    """Return the cause of an outage, with its details."""
    return ": ".join(filter(None, (_name_cause(outage), printable(outage.detail))))


def _name_cause(outage: PredictedOutage) -> str:
    return outage.cause.value.replace("-", " ")


def build_failover_table(estimate: FailoverEstimate) -> FailoverTable:
    """Return the worst outages with their remedies, and a summary of the other nodes."""
    shown = sorted(estimate.outages[:ROWS_SHOWN], key=lambda outage: outage.node)
    notes = []
    if hidden := len(estimate.outages) - len(shown):
        command = "skep cluster status --format json"
        notes.append(f"not shown: {pluralize(hidden, 'outage')}, none worse; run '{command}'")
    if estimate.safe_nodes:
        notes.append(f"no service stops if one of these is lost: {join_names(estimate.safe_nodes)}")
    if estimate.unknown_nodes:
        names = join_names(estimate.unknown_nodes)
        notes.append(f"unknown, because the estimate has reached its work limit: {names}")
    return FailoverTable(
        rows=[
            (
                row.node,
                join_names(row.services, SERVICES_SHOWN),
                describe_downtime(row),
                describe_cause(row),
            )
            for row in shown
        ],
        remedies=list(dict.fromkeys(f"{_name_cause(row)}: {row.remedy}" for row in shown)),
        notes=[*notes, estimate.caveat],
    )
