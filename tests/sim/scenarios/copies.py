"""Nodes that store copies of the shared volumes, and are lost for a while or for good.

Managers, agents, and what they tell each other of the copies are real. Only GlusterFS is a model:
what each copy has, and which others it knows to lack something. A write is acknowledged if two of
three copies take part, one of which has all files. It must be on one of the copies for ever after,
whichever nodes managers replace, and by reports that are as old as they may be.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from random import Random
from typing import Any

import pytest

from skep.client.calls import Caller
from skep.domain.base import SECOND_NS, Pairs, replace
from skep.domain.rows.nodes import Node, NodeDescription
from skep.domain.rows.pool import (
    COPIES,
    POOL_ID,
    EnableStorageRequest,
    StorageDirective,
    StoragePool,
    StorageReport,
    StorageView,
)
from skep.errors import Retryable
from skep.manager.storage.core.pool import candidates
from skep.runtime.env import Env
from skep.worker.adapters.description import StorageMonitor
from skep.worker.adapters.pool import PoolReconciler
from skep.worker.agent.agent import Agent
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.storage.adapters.gluster import ReconcileResult
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.machine import Worker
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios.returning_nodes import insist, strike

LASTS_S = 40.0
CONVERGED_WITHIN_S = 90.0
CALL_DEADLINE_S = 8.0
REPLACE_AFTER_S = 4
WRITE_S = 0.2
HEALED_SHARE = 0.2


class Copies:
    """GlusterFS' volume. `has` is the last write that each copy has, and `missed` which others lack
    something by what it knows."""

    def __init__(self, world: World) -> None:
        self.places: tuple[str, ...] = ()
        self.has: dict[str, int] = {}
        self.missed: dict[str, set[str]] = {}
        self.off: set[str] = set()
        self.written = 0
        self._world = world

    def there(self, node: str) -> list[str]:
        """The copies that a node reaches."""
        network = self._world.network
        return [
            each
            for each in self.places
            if not {each, node} & self.off
            and (each == node or not (network.is_cut(node, each) or network.is_cut(each, node)))
        ]

    def whole(self, there: Iterable[str]) -> list[str]:
        """Those of them that have all files, by what these know."""
        return [each for each in there if not any(each in self.missed[other] for other in there)]

    def write(self, client: str) -> None:
        """Write from a node."""
        there = self.there(client)
        whole = self.whole(there)
        if len(there) < COPIES - 1 or not set(whole) & set(self.places[: COPIES - 1]):
            return
        self.written += 1
        for each in there:
            self.missed[each] |= set(self.places) - set(there)
        for each in whole:
            self.has[each] = self.written

    def heal(self, source: str) -> None:
        """One copy gets what it lacks, if this one has everything."""
        there = self.there(source)
        if source not in self.whole(there) or source not in self.places[: COPIES - 1]:
            return
        for each in sorted({missing for other in there for missing in self.missed[other]}):
            if each in there:
                self.has[each] = self.has[source]
                for other in there:
                    self.missed[other].discard(each)
                return

    def change(self, coordinator: str, wanted: tuple[str, ...]) -> None:
        """Give the volume other copies. Raises Retryable."""
        if self.places and coordinator not in self.places:
            raise Retryable("this node is no peer of the others")
        lost = set(self.places) - set(wanted)
        there = self.there(coordinator)
        if lost & set(there) and self.whole(there) != list(self.places):
            raise Retryable("the lost copy is there, and another one away or not whole")
        self._world.trace.note("copies", f"{coordinator} replaces {self.places} by {wanted}")
        before, self.places = self.places, wanted
        new = set(wanted) - set(before)
        for each in new:
            self.has[each], self.missed[each] = 0, set()
        for each in set(wanted) & set(before):
            self.missed[each] = (self.missed[each] & set(wanted)) | new

    def check(self) -> None:
        """Raises Violation if an acknowledged write is on no copy any more."""
        held = max((self.has[each] for each in self.places[: COPIES - 1]), default=0)
        if held != self.written:
            raise Violation(f"{self.written - held} acknowledged writes are lost by {self.places}")


class Store:
    """A node's part of it, in the place of `skep.worker.storage.adapters.gluster.Gluster`."""

    program = "glusterd"

    def __init__(self, copies: Copies, name: str) -> None:
        self._copies = copies
        self._name = name
        self._saved: StorageDirective | None = None
        self._done: object = None
        self._applied = 0

    def load(self) -> StorageDirective | None:
        """See `Gluster.load`. It is called when an agent starts."""
        self._done, self._applied = None, 0
        return self._saved

    def save(self, wanted: StorageDirective) -> None:
        """See `Gluster.save`."""
        self._saved = wanted

    def reconcile(self, wanted: StorageDirective) -> ReconcileResult:
        """See `Gluster.reconcile`."""
        bricks = tuple(str(brick.node_id) for brick in wanted.bricks)
        if self._name not in bricks:
            return ReconcileResult(None)
        if wanted.coordinator_id == self._name and (wanted.serial, bricks) != self._done:
            if bricks != self._copies.places:
                self._copies.change(self._name, bricks)
            self._done, self._applied = (wanted.serial, bricks), wanted.serial
        if wanted.applied != wanted.serial:
            return ReconcileResult(StorageReport(applied=self._applied))
        missed = self._copies.missed.get(self._name, set())
        behind = tuple(place for place, each in enumerate(bricks) if each in missed)
        return ReconcileResult(
            StorageReport(applied=self._applied, checked=wanted.round, behind=behind)
        )


async def copies(world: World) -> None:
    """See the module."""

    async def at_once(_: BackgroundWork, work: Any, *args: Any) -> Any:
        return work(*args)

    with errors_are_problems(world), pytest.MonkeyPatch.context() as patch:
        # There are no threads in a simulated world.
        patch.setattr(BackgroundWork, "in_thread", at_once)
        await _play(world)


async def _play(world: World) -> None:
    cluster, stored = SimCluster(world), Copies(world)
    cluster.keeps_storage = True
    for worker in cluster.workers:
        _equip(worker, Store(stored, worker.name))
    # Networks have no part in it.
    proxies = [worker.proxy for worker in cluster.workers]
    for process in cluster.processes:
        if process not in proxies:
            process.boot()
    world.always(stored.check)
    people = world.node("people").boot()
    caller = Caller(cluster.control_addresses, people, CALL_DEADLINE_S)

    def pool() -> StoragePool | None:
        leader = cluster.leader()
        return None if leader is None else leader.store.tables.get(StoragePool, POOL_ID)

    def is_whole() -> bool:
        found = pool()
        bricks = () if found is None else tuple(str(brick.node_id) for brick in found.bricks)
        is_settled = found is not None and not found.lost and found.applied == found.serial
        return is_settled and bricks == stored.places and stored.whole(bricks) == list(bricks)

    def are_ready() -> bool:
        leader = cluster.leader()
        nodes = {} if leader is None else {row.id: row for row in leader.store.tables.all(Node)}
        return len(candidates(StoragePool(id=POOL_ID), nodes)) == len(cluster.workers)

    await world.eventually("all are ready", are_ready, within_s=CONVERGED_WITHIN_S)
    after_ns = REPLACE_AFTER_S * SECOND_NS
    request = EnableStorageRequest(request_id="enable", replace_after_ns=after_ns)
    await insist(caller, "EnableStorage", request, StorageView)
    await world.eventually("three copies", is_whole, within_s=CONVERGED_WITHIN_S)
    writing = people.spawn("writes", _write(world, cluster, stored))
    rng, ends = world.rng("losses"), world.now() + LASTS_S
    while world.now() < ends:
        await asyncio.sleep(rng.uniform(1.0, 8.0))
        _lose(world, cluster, stored, rng)
    await world.eventually("three copies", is_whole, within_s=CONVERGED_WITHIN_S)
    writing.cancel()
    await caller.close()


def _equip(worker: Worker, store: Store) -> None:
    """Let the worker's agents keep its part of the storage."""

    def equip(env: Env, agent: Agent, description: NodeDescription) -> None:
        keeper = PoolReconciler(env, store, agent.fail_shared_volume_tasks)  # type: ignore[arg-type]
        worker.directed = keeper.apply_directive

        def describe(notes: Pairs) -> None:
            agent.update_description(replace(description, attributes=notes))

        env.spawn("pool", keeper.run())
        env.spawn("notes", StorageMonitor(env, lambda: "", keeper).watch((), describe))

    worker.equip = equip


async def _write(world: World, cluster: SimCluster, stored: Copies) -> None:
    """Write from all nodes in turn, while copies get what they have missed."""
    rng = world.rng("writes")
    while True:
        await asyncio.sleep(WRITE_S)
        if rng.random() < HEALED_SHARE:
            stored.heal(rng.choice(stored.places))
        else:
            stored.write(rng.choice(cluster.workers).name)


def _lose(world: World, cluster: SimCluster, stored: Copies, rng: Random) -> None:
    """Cut a node off, cut its power, or end its agent alone, for a while."""
    worker = rng.choice(cluster.workers)
    if not worker.agent.is_up or worker.name in stored.off:
        return
    kind = rng.choice(("cut", "kill", "power"))
    lasts_s = rng.choice((rng.uniform(1.0, 6.0), rng.uniform(6.0, 30.0)))
    world.trace.fault(kind, f"{worker.name} {lasts_s:.1f} s")
    undo = strike(world, worker.agent, "cut" if kind == "cut" else "kill")
    if kind == "power":
        stored.off.add(worker.name)

    def end() -> None:
        stored.off.discard(worker.name)
        undo()

    world.after(lasts_s, end)
