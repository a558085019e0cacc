"""Simulated ingress routers that count requests according to their node's traffic splits."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from skep.client.router_spec import Router, router_spec
from skep.domain import ingress
from skep.domain.base import ServiceId, replace
from skep.domain.messages.endpoints import ServiceEndpoints
from skep.domain.messages.livemetrics import BucketCounts, RouterCounters, ServiceCounters
from skep.domain.rows.analysis import RouteCounts
from skep.domain.spec.canary import BUCKETS
from skep.domain.spec.service import PROCESS
from skep.manager.controllers.analysis.core.evidence import sum_columns
from skep.netproxy.router.core.requests import RECENT_S
from tests.sim.cluster.cluster import SimCluster
from tests.sim.cluster.machine import Worker
from tests.support.canary_model import draw_bucket

ROUTER = router_spec(Router(PROCESS, "traefik"), shares_machine=True)
"""The service to create for `SimRouters`."""


@dataclass
class _Totals:
    epoch: str
    at_s: int
    buckets: dict[tuple[int, int], BucketCounts] = field(default_factory=dict)


class SimRouters:
    """Responds to the leader's polls on every worker that runs `ROUTER`.

    Attributes:
        requests_per_s: Returns the rate at each router, given a service's name.
        error_ratio: Returns the fraction of requests that fail, given a service's name, a task
            revision and a bucket.
        adjust: Returns the new requests of a bucket, given a service's name and their draft.
        is_silent: Whether the routers fail to report.
    """

    def __init__(self, cluster: SimCluster) -> None:
        self.requests_per_s: Callable[[str], float] = lambda _: 20.0
        self.error_ratio: Callable[[str, int, int], float] = lambda *_: 0.0
        self.adjust: Callable[[str, BucketCounts], BucketCounts] = lambda _, counts: counts
        self.is_silent = False
        self._world = cluster.world
        self._rng = cluster.world.rng("routers")
        self._restarts = 0
        self._totals: dict[tuple[str, ServiceId], _Totals] = {}
        for worker in cluster.workers:
            worker.read_router = partial(self._read, worker)

    def reset(self) -> None:
        """Reset the counters on all nodes, as a restart does."""
        self._restarts += 1

    def _read(self, worker: Worker, service_ids: tuple[ServiceId, ...]) -> RouterCounters | None:
        routers = [a.task.id for a in worker.host.assignments() if ingress.is_router(a.spec)]
        if self.is_silent or not routers or worker.network is None:
            return None
        epoch, counters = f"{routers[0]}/{self._restarts}", []
        for service_id in service_ids:
            service = worker.network.snapshot.services.get(service_id)
            if service is not None and service.router_labels:
                key = (worker.name, service_id)
                if key not in self._totals or self._totals[key].epoch != epoch:
                    self._totals[key] = _Totals(epoch, int(self._world.now()))
                counters.append(self._count(service, self._totals[key]))
        return RouterCounters(epoch=epoch, services=tuple(counters))

    def _count(self, service: ServiceEndpoints, totals: _Totals) -> ServiceCounters:
        now_s, split = int(self._world.now()), service.split
        # The leader discards longer intervals.
        mean = self.requests_per_s(service.name) * min(now_s - totals.at_s, 30) / BUCKETS
        totals.at_s = now_s
        revisions = [0] * BUCKETS
        if split is not None:
            revisions = [
                split.revision if n in split.buckets else split.stable_revision
                for n in range(BUCKETS)
            ]
        for owner in zip(revisions, range(BUCKETS), strict=True):
            new = draw_bucket(self._rng, owner, mean, self.error_ratio(service.name, *owner))
            new = self.adjust(service.name, new)
            if (old := totals.buckets.get(owner)) is not None:
                new = replace(
                    new,
                    requests=old.requests + new.requests,
                    errors=old.errors + new.errors,
                    chosen_errors=old.chosen_errors + new.chosen_errors,
                    rejected=old.rejected + new.rejected,
                    latencies=sum_columns((old.latencies, new.latencies)),
                )
            totals.buckets[owner] = new
        total = RouteCounts(
            successes=sum(counts.successes for counts in totals.buckets.values()),
            errors=sum(counts.errors for counts in totals.buckets.values()),
            others=sum(counts.rejected for counts in totals.buckets.values()),
        )
        return ServiceCounters(
            total=total,
            recent=RouteCounts(successes=int(self.requests_per_s(service.name) * RECENT_S)),
            service_id=service.service_id,
            requests=total.requests,
            buckets=tuple(c for c in totals.buckets.values() if split and c.revision in revisions),
        )
