"""A single replica is replaced from copies of its image while the registry is down.

The managers' part is real. A node's image store is reduced to whether it has the image.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial

from skep.domain.messages.images import ImageReport
from skep.domain.messages.session import NodeDirective
from skep.domain.rows.images import PORT_ATTRIBUTE
from skep.domain.rows.nodes import Node
from skep.domain.spec.service import DOCKER, ENGINES, RunSpec, ServiceSpec, TaskSpec
from skep.errors import CallError, Retryable
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import Store
from skep.manager.workloads.images.core import cached, peers
from skep.manager.workloads.images.core.registry import address_of
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.lifecycle import cut_power, read_tables
from tests.sim.cluster.machine import Worker
from tests.sim.environment.world import World
from tests.sim.scenarios.updates import start_cluster, wait_for_services

WORKERS = 5
DIGEST = "sha256:" + "a" * 64
# The node timeout, and the time to assign and fetch a copy.
REPAIRED_WITHIN_S = 12.0


class Images:
    """The registry, and the live machines that have the image."""

    def __init__(self, cluster: SimCluster) -> None:
        self.is_registry_up = True
        self.holders: set[str] = set()
        self._cluster = cluster
        for worker in cluster.workers:
            worker.engines, worker.attributes = ENGINES, ((PORT_ATTRIBUTE, "5000"),)
            worker.directed = partial(self.keep, worker)
            worker.host.pull = partial(self._pull, worker)

    def power_off(self, worker: Worker) -> None:
        self.holders.discard(worker.name)
        self._cluster.isolate(worker.name)
        cut_power(worker)

    def _fetch(self, worker: Worker) -> bool:
        tables = read_tables(self._cluster)
        sources = peers.pulled_sources(tables, DIGEST, worker.node_id)
        addresses = {*sources.preferred, *sources.fallbacks, *sources.last_resort}
        names = {node.name for node in tables.all(Node) if address_of(node) in addresses}
        if self.is_registry_up or names & self.holders:
            self.holders.add(worker.name)
        return worker.name in self.holders

    def _pull(self, worker: Worker) -> None:
        if not self._fetch(worker):
            raise Retryable("neither the registry nor a peer serves the image")

    def keep(self, worker: Worker, directive: NodeDirective) -> None:
        """Fetch and report the copies that a machine is told to keep."""
        leader = self._cluster.leader()
        for copy in directive.cached_images:
            if leader is not None and not copy.is_known and self._fetch(worker):
                report = ImageReport(cached_id=copy.id)
                write = partial(cached.apply_cache_report, node_id=worker.node_id, report=report)
                env = self._cluster.world.nodes[leader.config.node_id].env
                env.spawn("report", _report(leader.store, write))


async def _report(store: Store, write: Callable[[Transaction], object]) -> None:
    # The next directive asks for the report again.
    with contextlib.suppress(CallError, Retryable):
        await store.update(write)


async def image_copies(world: World) -> None:
    """With the registry down, lose the node with the second copy, and then the task's node."""
    with errors_are_problems(world):
        cluster = SimCluster(world, workers=WORKERS)
        images = Images(cluster)
        client = await start_cluster(cluster)
        run = RunSpec(image=f"registry.test/web@{DIGEST}", command=("web",))
        await client.services.create(ServiceSpec(name="web", task=TaskSpec(run=run, engine=DOCKER)))
        await wait_for_services(cluster)
        await asyncio.sleep(REPAIRED_WITHIN_S / 2)
        images.is_registry_up = False
        (first,) = (worker for worker in cluster.workers if any(worker.host.assignments()))
        others = [worker for worker in cluster.workers if worker is not first]
        for worker in others:
            if worker.name in images.holders:
                images.power_off(worker)
        await asyncio.sleep(REPAIRED_WITHIN_S)
        images.power_off(first)
        await world.eventually(
            "the replica is replaced",
            lambda: any(any(worker.host.assignments()) for worker in others),
            within_s=REPAIRED_WITHIN_S,
        )
