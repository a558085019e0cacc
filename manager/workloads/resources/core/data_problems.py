"""Adds missing, replaced and diverged copies to the status of services, with or without tasks."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from skep.domain.base import replace
from skep.domain.messages.control import ServiceView
from skep.domain.rows.objects import Service, Volume
from skep.domain.rows.problems import Cause, Problem, ProblemCode
from skep.domain.storage import storage_of
from skep.explain.volume_recovery import Case, explain
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.volumes.copies import diverged_reason, list_diverged

PROBLEMS_LIMIT = 5


def has_data_problem(volume: Volume) -> bool:
    """Return whether a node has reported a volume's copy as missing, replaced or diverged."""
    return any(lost.is_reported_lost for lost in volume.ledger.losses) or any(list_diverged(volume))


def with_data_problems(view: View, status: ServiceView, volumes: Iterable[Volume]) -> ServiceView:
    """Return a service's status with the problems that it has in these volumes."""
    # A task that waits for lost data already has this message.
    is_waiting = any(problem.cause.is_data_lost for problem in status.problems)
    texts = dict.fromkeys(
        text for volume in volumes for text in _describe(view, status.service, volume, is_waiting)
    )
    if not texts:
        return status
    problems = [Problem(cause=Cause(code=ProblemCode.DATA), text=text) for text in texts]
    return replace(status, problems=(*problems[:PROBLEMS_LIMIT], *status.problems))


def _describe(view: View, service: Service, volume: Volume, is_waiting: bool) -> Iterator[str]:
    own = [at.copy for at in volume.ledger.bound if at.service_name == service.name]
    losses, nodes = [c for c in own if c.is_reported_lost], {copy.node_id for copy in own}
    if not own:
        return
    if not (volume.anonymous or any(item.may_be(volume.name) for item in storage_of(service.spec))):
        return
    for lost in () if is_waiting else losses:
        yield explain(Case(volume, lost, lost.node_name))
    for copy in list_diverged(volume):
        if copy.node_id in nodes:
            yield diverged_reason(view, volume, copy.node_id)
