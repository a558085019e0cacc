"""Describes the handovers of a deploy."""

from __future__ import annotations

from skep.domain.claims import ALL_HOSTS, host_of
from skep.domain.rows.handovers import PlannedHandover
from skep.explain.text import join_names


def describe_handover(handover: PlannedHandover, verb: str = "takes") -> str:
    """Return a sentence such as "site takes over port 80/tcp from web once it is ready"."""
    gains, old = handover.gains, handover.predecessor
    hosts = map(host_of, gains.requests)
    subjects = (
        *(("the data",) if handover.has_storage else ()),
        *(f"port {port.published}/{port.protocol.value}" for port in gains.ports),
        *("routes" if host == ALL_HOSTS else f"routes for {host}" for host in hosts),
        *(f"the alias {alias}" for _, alias in gains.aliases),
    )
    what = f" {join_names(list(dict.fromkeys(subjects)))}" if subjects else ""
    when = f"; it starts after {old} has stopped" if handover.is_stop_first else " once it is ready"
    return f"{handover.successor} {verb} over{what} from {old}{when}"
