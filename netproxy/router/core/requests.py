"""Accumulates the ingress router's request counts by hostname, protocol and revision.

Unlike the router's counters, these totals do not decrease when it restarts or its routes change.

Traefik counts an abandoned upload as a 5xx response, and only the `progress` plugin tells the two
apart. The plugin is too slow for all traffic, so a service gets it only while it has errors. Its
labels are on the service's attempts, which have no hostname, and include retries. A failure
therefore counts if a client saw it, and if an attempt confirms it.

A release can also break a route with 4xx responses. Any client can cause those, so they are counted
separately, and only while nothing succeeds.
"""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Hashable, Iterable, Mapping, Sequence
from typing import Generic, NamedTuple, TypeVar

from skep.domain.base import ServiceId
from skep.domain.claims import qualify_name
from skep.domain.messages.attach import TrafficCount
from skep.domain.messages.endpoints import ServiceEndpoints
from skep.domain.messages.history import LATENCY_BOUNDS_S, MEASURES, Subject
from skep.domain.messages.livemetrics import SLOW_S, BucketCounts, RouterCounters, ServiceCounters
from skep.domain.metric_accounts import interleave
from skep.domain.rows.analysis import RouteCounts
from skep.domain.rows.routes import STALL_S
from skep.domain.spec import routing
from skep.netproxy.router.core.outcomes import CLIENT_CLOSED, Outcome
from skep.netproxy.router.core.scrape import Increase, Scrape, list_increases
from skep.netproxy.router.core.series import find_suffix

K = TypeVar("K")
N = TypeVar("N", int, float)

_RULE = re.compile(r"traefik\.http\.routers\.([^.]+)\.rule", re.IGNORECASE)
_HOST = re.compile(r"Host(?:Regexp)?\(\s*[`'\"]([^`'\"]+)[`'\"]", re.IGNORECASE)
_ZEROS = (0,) * len(MEASURES[Subject.HOST])
_NO_OUTCOMES, _NO_LATENCIES = (0,) * len(Outcome), (0,) * (len(LATENCY_BOUNDS_S) + 1)
# A process's start time is derived from the boot time, which can appear to move by a second.
_START_TOLERANCE_S = 1.5
# In the recent counts, the weight of a request decays with this time constant.
RECENT_S = 120.0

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


class Bucket(NamedTuple):
    """One of the equal parts of a service's split traffic, and the task revision that serves it."""

    service_id: ServiceId
    revision: int
    number: int


class _Route(NamedTuple):
    service_id: ServiceId
    service_name: str
    host: str
    account: str


class RequestTotals:
    """The requests that the node's router has completed since `started_at_s`, in Unix time."""

    def __init__(self, started_at_s: float) -> None:
        self.buckets: Mapping[str, Bucket] = {}
        """The buckets, by Traefik service name. Add a scrape before changing them."""
        self.failures = FailureCounter[_Route]()
        self._started_at_s = started_at_s
        self._restarts = 0
        self._scrape: Scrape | None = None
        self._routes: frozenset[_Route] = frozenset()
        self._names: dict[ServiceId, str] = {}
        self._accounts: dict[str, str] = {}
        self._by_service: dict[ServiceId, tuple[int, ...]] = {}
        self._recent: dict[ServiceId, tuple[float, ...]] = {}
        self._added_at_s = 0.0
        self._by_protocol: dict[tuple[_Route, str], tuple[int, ...]] = {}
        self._by_bucket: dict[Bucket, tuple[int, ...]] = {}
        self._outcomes: dict[Bucket, tuple[int, ...]] = {}
        """The outcomes, and then the histogram of the requests that did not fail."""
        self._reported: frozenset[tuple[Subject, str, str]] = frozenset()

    def add(self, scrape: Scrape, services: Iterable[ServiceEndpoints], now_s: float = 0.0) -> None:
        """Add the requests since the previous scrape, and forget the routes that were removed.

        `now_s` is monotonic time.
        """
        routes = _routes_by_router(services)
        self._routes = frozenset(routes.values())
        self._names = {route.service_id: route.service_name for route in self._routes}
        self._accounts = {route.service_name: route.account for route in self._routes}
        self._by_service = {id_: self._by_service.get(id_, _NO_OUTCOMES) for id_ in self._names}
        decay, self._added_at_s = math.exp((self._added_at_s - now_s) / RECENT_S), now_s
        self._recent = {
            id_: tuple(count * decay for count in self._recent.get(id_, _NO_OUTCOMES))
            for id_ in self._names
        }
        self._by_protocol = {
            key: values for key, values in self._by_protocol.items() if key[0] in self._routes
        }
        previous, self._scrape = self._scrape, scrape
        if previous is None and scrape.started_at_s < self._started_at_s:
            return  # The previous netproxy has counted these requests.
        if previous and abs(previous.started_at_s - scrape.started_at_s) > _START_TOLERANCE_S:
            previous = None
            self._restarts += 1
        increases = list_increases(previous, scrape)
        owners = {router: (route.service_id, route) for router, route in routes.items()}
        self.failures.add(increases, owners, now_s)
        for increase in increases:
            if (route := routes.get(increase.router)) is not None:
                _add(self._by_service, route.service_id, increase.outcomes)
                _add(self._recent, route.service_id, increase.outcomes)
                _add(self._by_protocol, (route, increase.protocol), increase.values)
            elif not increase.router and (bucket := self.buckets.get(increase.service)):
                _add(self._by_bucket, bucket, increase.values)
                _add(self._outcomes, bucket, (*increase.outcomes, *_judged_latencies(increase)))

    def report_history(self) -> list[TrafficCount]:
        """Return the totals for the time-series store, with zeros for routes without requests.

        A revision that no longer has buckets is reported one last time. Accounts take turns,
        because a report that is too large is truncated.
        """
        sums = {(Subject.HOST, route.service_name, route.host): _ZEROS for route in self._routes}
        for ((_, name, host, _), protocol), values in self._by_protocol.items():
            _add(sums, (Subject.HOST, name, host), values)
            _add(sums, (Subject.PROTOCOL, name, f"{host} {protocol}"), values)
        failures, rejections = self.failures.totals, self.failures.rejections
        for route in failures + rejections:
            key = (Subject.FAILURE, route.service_name, route.host)
            _add(sums, key, (failures[route], rejections[route]))
        for bucket in {*self.buckets.values(), *self._by_bucket}:
            if bucket.service_id in self._names:
                key = (Subject.REVISION, self._names[bucket.service_id], str(bucket.revision))
                _add(sums, key, self._by_bucket.get(bucket, _ZEROS))
        serving = {(bucket.service_id, bucket.revision) for bucket in self.buckets.values()}
        self._by_bucket = {
            bucket: values
            for bucket, values in self._by_bucket.items()
            if (bucket.service_id, bucket.revision) in serving
        }
        self._outcomes = {bucket: self._outcomes[bucket] for bucket in self._by_bucket}
        reported, self._reported = self._reported, frozenset(sums)
        counts = (
            TrafficCount(
                subject=subject,
                service=service,
                name=name,
                values=tuple(map(float, values)),
                is_new=(subject, service, name) not in reported,
            )
            for (subject, service, name), values in sums.items()
        )
        return interleave(counts, lambda count: self._accounts[count.service])

    def report_live(self, service_ids: Iterable[ServiceId]) -> RouterCounters:
        """Return the totals for the leader, omitting services that have no route."""
        routed = (id_ for id_ in service_ids if id_ in self._names)
        ordered = interleave(routed, lambda id_: self._accounts[self._names[id_]])
        buckets = {id_: list[BucketCounts]() for id_ in ordered}
        for bucket in sorted({*self.buckets.values(), *self._by_bucket}):
            if bucket.service_id in buckets:
                buckets[bucket.service_id].append(self._count_bucket(bucket))
        services = (
            ServiceCounters(
                service_id=id_,
                requests=sum(self._by_service[id_]),
                total=_count_routes(self._by_service[id_]),
                recent=_count_routes(self._recent[id_]),
                buckets=tuple(counts),
            )
            for id_, counts in buckets.items()
        )
        epoch = f"{self._started_at_s}/{self._restarts}"
        return RouterCounters(epoch=epoch, services=tuple(services))

    def _count_bucket(self, bucket: Bucket) -> BucketCounts:
        counts = self._outcomes.get(bucket, _NO_OUTCOMES + _NO_LATENCIES)
        slow = slice(LATENCY_BOUNDS_S.index(SLOW_S) + 1 - len(_NO_LATENCIES), None)
        return BucketCounts(
            revision=bucket.revision,
            bucket=bucket.number,
            requests=sum(counts[: len(Outcome)]),
            errors=counts[Outcome.ASSIGNED_ERROR] + counts[Outcome.CHOSEN_ERROR],
            chosen_errors=counts[Outcome.CHOSEN_ERROR],
            rejected=counts[Outcome.REJECTED],
            redirects=counts[Outcome.REDIRECT],
            unknown=counts[Outcome.UNKNOWN],
            latencies=counts[len(Outcome) :],
            slow_failures=sum(self._by_bucket.get(bucket, _ZEROS)[slow]) - sum(counts[slow]),
        )


def _judged_latencies(increase: Increase) -> tuple[int, ...]:
    """Return the histogram of a series, unless its requests already count as unsuccessful."""
    is_served = increase.outcomes[Outcome.SUCCESS] or increase.outcomes[Outcome.REDIRECT]
    return increase.values[-len(_NO_LATENCIES) :] if is_served else _NO_LATENCIES


def _count_routes(outcomes: Sequence[float]) -> RouteCounts:
    counts = [round(count) for count in outcomes]
    successes = counts[Outcome.SUCCESS]
    errors = counts[Outcome.ASSIGNED_ERROR] + counts[Outcome.CHOSEN_ERROR]
    return RouteCounts(successes=successes, errors=errors, others=sum(counts) - successes - errors)


def _add(totals: dict[K, tuple[N, ...]], key: K, values: tuple[N, ...]) -> None:
    before = totals.get(key)
    totals[key] = tuple(a + b for a, b in zip(before, values, strict=True)) if before else values


def _routes_by_router(services: Iterable[ServiceEndpoints]) -> Mapping[str, _Route]:
    """Map each Traefik router to its service and the first hostname in its rule.

    The hostname is "*" if the rule matches all hosts.
    """
    by_router = {}
    for service in services:
        for label, rule in service.router_labels:
            if (router := _RULE.fullmatch(label)) is not None:
                host = _HOST.search(rule)
                name = qualify_name(router[1], service.service_id)
                hostname = host[1] if host else "*"
                route = _Route(service.service_id, service.name, hostname, service.account)
                by_router[name] = route
                # Traefik makes a copy of a router for each entry point that has defaults.
                for entry_point in (routing.HTTP, routing.HTTPS):
                    by_router.setdefault(f"{entry_point}-{name}", route)
    return by_router
