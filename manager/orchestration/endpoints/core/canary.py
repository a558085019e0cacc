"""Divides a service's traffic between two revisions during a canary or blue-green release."""

from __future__ import annotations

from collections.abc import Sequence, Set
from typing import NamedTuple

from skep.domain.base import TaskId
from skep.domain.canary_tasks import count_stable_tasks
from skep.domain.messages.endpoints import TrafficSplit, is_serving
from skep.domain.rows.canary import CanaryPhase, CanaryStatus
from skep.domain.rows.objects import Service, Task
from skep.domain.spec.canary import BUCKET_SHARE, BUCKETS, FULL_SHARE


class Traffic(NamedTuple):
    """How a release restricts the traffic of a service's tasks."""

    withheld: Set[TaskId] = frozenset()
    """The tasks that the service's names and published ports must not lead to."""
    split: TrafficSplit | None = None


_UNRESTRICTED = Traffic()


def divide_traffic(service: Service, tasks: Sequence[Task], *, is_routed: bool) -> Traffic:
    """Return the traffic of a service's placed tasks. `is_routed` means that it has HTTP routes."""
    status = service.update
    if status is None or (status.canary is None and not status.retired_revisions):
        return _UNRESTRICTED
    withheld = {task.id for task in tasks if task.revision in status.retired_revisions}
    canary = service.canary
    if canary is None:
        return Traffic(withheld)
    new = [task for task in tasks if task.revision == canary.revision]
    old = [task for task in tasks if task.revision != canary.revision and task.id not in withheld]
    serving_new, serving_old = list(filter(is_serving, new)), list(filter(is_serving, old))
    if canary.share and any(task.status.is_available for task in (*serving_new, *serving_old)):
        # Tasks of unknown health must not attract a share of the traffic to their revision.
        serving_new = [task for task in serving_new if task.status.is_available]
        serving_old = [task for task in serving_old if task.status.is_available]
    share = _effective_share(canary, len(serving_new), len(serving_old))
    if share == 0:
        withheld.update(task.id for task in new)
    elif share == FULL_SHARE:
        withheld.update(task.id for task in old)
    elif canary.phase.is_undecided:
        needed = count_stable_tasks(service.spec, share)
        if not is_routed:
            # Connections are spread evenly over endpoints, so their numbers determine the share.
            needed = max(round(len(serving_new) * (FULL_SHARE - share) / share), 1)
        if needed is not None:
            withheld.update(task.id for task in serving_old[needed:])
    split = TrafficSplit(
        revision=canary.revision,
        stable_revision=canary.stable_revision,
        task_ids=tuple(task.id for task in new if is_serving(task)),
        buckets=canary.bucket_order[: share // BUCKET_SHARE],
    )
    return Traffic(withheld, split)


def _effective_share(canary: CanaryStatus, new_count: int, old_count: int) -> int:
    """Return the canary's percentage, given the number of serving tasks of each revision."""
    is_promoted = canary.phase is CanaryPhase.PROMOTED
    if not new_count or not (canary.share or is_promoted):
        return 0
    if not old_count:
        return FULL_SHARE
    if is_promoted:
        # The share follows the rolling update, so clients move only once and no task is overloaded.
        return max(canary.share, BUCKETS * new_count // (new_count + old_count) * BUCKET_SHARE)
    return canary.share
