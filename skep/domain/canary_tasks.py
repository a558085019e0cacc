"""Decides how many tasks of each revision serve a canary or blue-green release.

A busier task has a longer queue, even if it runs the same code. Revisions that Skep compares
therefore get tasks in proportion to their shares. The router's weights cannot achieve this, because
they are the shares. Whole tasks rarely match a share, so the counts are rounded up, which never
gives a task more requests than it has outside a release.
"""

from __future__ import annotations

from skep.domain.spec.canary import FULL_SHARE
from skep.domain.spec.routing import routing_of
from skep.domain.spec.service import ServiceSpec


def count_canary_tasks(spec: ServiceSpec, replicas: int, step: int) -> int:
    """Return how many tasks the new revision needs in a step, in addition to `replicas`.

    Step -1 is the last, which needs the most. A slot has at most one task of each revision, so the
    result never exceeds `replicas`.
    """
    share = FULL_SHARE if spec.canary.is_blue_green else max(spec.canary.share_at(step), 1)
    stable_share = max(FULL_SHARE - share, share) if _is_compared(spec) else FULL_SHARE
    return -(-replicas * share // stable_share)


def count_stable_tasks(spec: ServiceSpec, share: int) -> int | None:
    """Return how many stable tasks serve HTTP routes while the canary has `share` percent.

    Above half of the requests, the canary cannot have more tasks, so some stable tasks are put on
    standby instead. None means that all of them serve.
    """
    if not _is_compared(spec) or 2 * share <= FULL_SHARE:
        return None
    return -(-spec.replicas * (FULL_SHARE - share) // share)


def _is_compared(spec: ServiceSpec) -> bool:
    return spec.canary.is_judged and bool(routing_of(spec).ports)
