"""Table columns for stacks."""

from __future__ import annotations

import time

from skep.domain.base import SECOND_NS
from skep.domain.messages.control import StackStatus, StackView
from skep.explain.stacks import status_line, warning_lines
from skep.explain.text import format_duration, printable, to_seconds
from skep.listing.fields import Field, Fields


def _time_left(at_s: float | None) -> str:
    """Format the time until a preview expires, such as "in 3 days"."""
    return "" if at_s is None else f"in {format_duration(int(at_s * SECOND_NS) - time.time_ns())}"


FIELDS: Fields[StackView] = (
    Field("name", "NAME", lambda view: view.stack.name),
    Field("services", "SERVICES", lambda view: len(view.stack.spec.services)),
    Field("revision", "REVISION", lambda view: view.stack.revision),
    Field(
        "status",
        "STATUS",
        lambda view: status_line(view)[1],
        printable,
        severity=lambda view: status_line(view)[0],
    ),
    Field("expires", "EXPIRES", lambda view: to_seconds(view.stack.expires_at_ns), _time_left),
    Field("is_healthy", "", lambda view: view.status is StackStatus.CONVERGED),
    Field("verdict", "", lambda view: view.verdict.value),
    Field("warnings", "", warning_lines),
    # Docker has this column because it once supported Kubernetes as well.
    Field("", "ORCHESTRATOR", lambda view: "Swarm", is_hidden=True),
    Field("id", "", lambda view: view.stack.id),
    # See `skep.listing.following`.
    Field("git", "", lambda view: None),
)
