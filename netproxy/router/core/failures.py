"""Counts the failed requests of routes that no client can have fabricated.

Traefik counts an abandoned upload as a 5xx response, and only the `progress` plugin tells the two
apart. The plugin is too slow for all traffic, so a service gets it only while it has errors. Its
labels are on the service's attempts, which have no hostname, and include retries. A failure
therefore counts if a client saw it, and if an attempt confirms it.

A release can also break a route with 4xx responses. Any client can cause those, so they are counted
separately, and only while nothing succeeds.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Hashable, Mapping, Sequence
from typing import Generic, TypeVar

from skep.domain.base import ServiceId
from skep.domain.rows.routes import STALL_S
from skep.netproxy.router.core.outcomes import CLIENT_CLOSED, Outcome
from skep.netproxy.router.core.scrape import Increase
from skep.netproxy.router.core.series import find_suffix

R = TypeVar("R", bound=Hashable)

# A service is traced for `TRACE_S` after a scrape with this share of errors.
TRACE_RATIO, TRACE_S = 0.02, 600.0


class FailureCounter(Generic[R]):
    """The confirmed failures of each route. Times are monotonic seconds."""

    def __init__(self) -> None:
        self.totals: Counter[R] = Counter()
        self.rejections: Counter[R] = Counter()
        self._traced_until: dict[ServiceId, float] = {}
        self._succeeded_at: dict[ServiceId, float] = {}

    @property
    def traced(self) -> frozenset[ServiceId]:
        """The services that need the `progress` plugin."""
        return frozenset(self._traced_until)

    def add(
        self, increases: Sequence[Increase], routes: Mapping[str, tuple[ServiceId, R]], now: float
    ) -> None:
        """Add the requests of one scrape. `routes` has the service and route of each router."""
        self._forget(routes, now)
        served = [(*routes[item.router], item) for item in increases if item.router in routes]
        requests, confirmed = Counter[str](), Counter[str]()
        for service_id, _, item in served:
            requests[service_id] += sum(item.outcomes)
            if item.outcomes[Outcome.SUCCESS] or item.outcomes[Outcome.REDIRECT]:
                self._succeeded_at[service_id] = now
        errors: dict[ServiceId, Counter[R]] = {}
        for service_id, route, item in served:
            count = _count_errors(item)
            if item.code == CLIENT_CLOSED and self._is_stalled(service_id, now):
                count = sum(item.outcomes)
            elif _is_rejection(item.code) and self._is_stalled(service_id, now):
                self.rejections += Counter({route: sum(item.outcomes)})
            if count:
                errors.setdefault(service_id, Counter())[route] += count
        for item in increases if errors else ():
            owner = ServiceId("" if item.router else find_suffix(("service", item.service)))
            if item.code != CLIENT_CLOSED or self._is_stalled(owner, now):
                confirmed[owner] += _count_errors(item)
        for service_id, counts in errors.items():
            if counts.total() >= TRACE_RATIO * requests[service_id]:
                self._traced_until[service_id] = now + TRACE_S
            share = min(confirmed[service_id] / counts.total(), 1.0)
            self.totals += Counter({route: round(n * share) for route, n in counts.items()})

    def _is_stalled(self, service_id: ServiceId, now: float) -> bool:
        return now - self._succeeded_at.get(service_id, -math.inf) >= STALL_S

    def _forget(self, routes: Mapping[str, tuple[ServiceId, R]], now: float) -> None:
        current = {route for _, route in routes.values()}
        for counts in (self.totals, self.rejections):
            for route in counts.keys() - current:
                del counts[route]
        self._traced_until = {id_: at for id_, at in self._traced_until.items() if at > now}
        self._succeeded_at = {i: at for i, at in self._succeeded_at.items() if now - at < STALL_S}


def _is_rejection(code: str) -> bool:
    # Shorter codes are gRPC statuses.
    return len(code) == 3 and code.startswith("4")


def _count_errors(increase: Increase) -> int:
    return increase.outcomes[Outcome.ASSIGNED_ERROR] + increase.outcomes[Outcome.CHOSEN_ERROR]
