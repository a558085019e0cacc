"""Temporary and permanent loss of the nodes that store replicas of shared volumes.

Managers, agents and their messages about replicas are real. Only GlusterFS is modeled: the data on
each replica, and which peers it knows to be out of date. A write is acknowledged if two of the
three replicas take part and one of them is up to date. An acknowledged write must stay on at least
one replica forever, regardless of which nodes the managers replace and how stale their reports are.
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
from skep.manager.orchestration.storage.core.pool import candidates
from skep.runtime.env import Env
from skep.worker.adapters.description import StorageMonitor
from skep.worker.adapters.pool import PoolReconciler
from skep.worker.agent.agent import Agent
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.storage.adapters.gluster import ReconcileResult
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.machine import Worker
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios.returning_nodes import call_until_definite, inject_fault

DURATION_S = 40.0
CONVERGED_WITHIN_S = 90.0
CALL_DEADLINE_S = 8.0
REPLACE_AFTER_S = 4
WRITE_S = 0.2
HEALED_SHARE = 0.2


class GlusterModel:
    """A model of a replicated GlusterFS volume.

    `has` is the last write on each replica. `missed` lists the peers that each replica knows to be
    out of date.
    """

    def __init__(self, world: World) -> None:
        self.places: tuple[str, ...] = ()
        self.has: dict[str, int] = {}
        self.missed: dict[str, set[str]] = {}
        self.off: set[str] = set()
        self.written = 0
        self._world = world

    def there(self, node: str) -> list[str]:
        """Return the replicas that a node can reach."""
        network = self._world.network
        return [
            replica
            for replica in self.places
            if not {replica, node} & self.off
            and (
                replica == node
                or not (network.is_cut(node, replica) or network.is_cut(replica, node))
            )
        ]

    def whole(self, there: Iterable[str]) -> list[str]:
        """Return the given replicas that none of the given replicas knows to be out of date."""
        return [
            replica for replica in there if not any(replica in self.missed[peer] for peer in there)
        ]

    def write(self, client: str) -> None:
        """Attempt a write from a node."""
        reachable = self.there(client)
        up_to_date = self.whole(reachable)
        if len(reachable) < COPIES - 1 or not set(up_to_date) & set(self.places[: COPIES - 1]):
            return
        self.written += 1
        for replica in reachable:
            self.missed[replica] |= set(self.places) - set(reachable)
        for replica in up_to_date:
            self.has[replica] = self.written

    def heal(self, source: str) -> None:
        """Heal one replica from `source`, if `source` is up to date."""
        reachable = self.there(source)
        if source not in self.whole(reachable) or source not in self.places[: COPIES - 1]:
            return
        for replica in sorted({missing for peer in reachable for missing in self.missed[peer]}):
            if replica in reachable:
                self.has[replica] = self.has[source]
                for peer in reachable:
                    self.missed[peer].discard(replica)
                return

    def change(self, coordinator: str, desired: tuple[str, ...]) -> None:
        """Replace the volume's replicas. Raises `Retryable` if that is not currently possible."""
        if self.places and coordinator not in self.places:
            raise Retryable("this node is not in the trusted pool")
        lost = set(self.places) - set(desired)
        reachable = self.there(coordinator)
        if lost & set(reachable) and self.whole(reachable) != list(self.places):
            raise Retryable("the lost copy is there, and another one away or not whole")
        self._world.trace.note("copies", f"{coordinator} replaces {self.places} with {desired}")
        before, self.places = self.places, desired
        new = set(desired) - set(before)
        for replica in new:
            self.has[replica], self.missed[replica] = 0, set()
        for replica in set(desired) & set(before):
            self.missed[replica] = (self.missed[replica] & set(desired)) | new

    def check(self) -> None:
        """Raise `Violation` if no replica has the last acknowledged write."""
        held = max((self.has[replica] for replica in self.places[: COPIES - 1]), default=0)
        if held != self.written:
            raise Violation(
                f"{self.written - held} acknowledged writes are lost with replicas {self.places}"
            )


class FakeGluster:
    """One node's stand-in for `skep.worker.storage.adapters.gluster.Gluster`."""

    program = "glusterd"

    def __init__(self, copies: GlusterModel, name: str) -> None:
        self._copies = copies
        self._name = name
        self._saved: StorageDirective | None = None
        self._done: object = None
        self._applied = 0

    def load(self) -> StorageDirective | None:
        """Return the saved directive. Called when an agent starts."""
        self._done, self._applied = None, 0
        return self._saved

    def save(self, wanted: StorageDirective) -> None:
        """Save the directive."""
        self._saved = wanted

    def reconcile(self, wanted: StorageDirective) -> ReconcileResult:
        """Apply the directive to the model, and report the state of this replica."""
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
    """Write continuously while storage nodes fail, and check that no write is lost."""

    async def run_inline(_: BackgroundWork, work: Any, *args: Any) -> Any:
        return work(*args)

    with errors_are_problems(world), pytest.MonkeyPatch.context() as patch:
        # The simulator has no threads.
        patch.setattr(BackgroundWork, "in_thread", run_inline)
        await _play(world)


async def _play(world: World) -> None:
    cluster, volume = SimCluster(world), GlusterModel(world)
    cluster.keeps_storage = True
    for worker in cluster.workers:
        _equip(worker, FakeGluster(volume, worker.name))
    # Netproxies are irrelevant to this scenario.
    proxies = [worker.proxy for worker in cluster.workers]
    for process in cluster.processes:
        if process not in proxies:
            process.boot()
    world.always(volume.check)
    admin = world.node("people").boot()
    caller = Caller(cluster.control_addresses, admin, CALL_DEADLINE_S)

    def pool() -> StoragePool | None:
        leader = cluster.leader()
        return None if leader is None else leader.store.tables.get(StoragePool, POOL_ID)

    def is_whole() -> bool:
        row = pool()
        bricks = () if row is None else tuple(str(brick.node_id) for brick in row.bricks)
        is_settled = row is not None and not row.lost and row.applied == row.serial
        return is_settled and bricks == volume.places and volume.whole(bricks) == list(bricks)

    def are_ready() -> bool:
        leader = cluster.leader()
        nodes = {} if leader is None else {row.id: row for row in leader.store.tables.all(Node)}
        return len(candidates(StoragePool(id=POOL_ID), nodes)) == len(cluster.workers)

    await world.eventually("all nodes are ready", are_ready, within_s=CONVERGED_WITHIN_S)
    after_ns = REPLACE_AFTER_S * SECOND_NS
    request = EnableStorageRequest(request_id="enable", replace_after_ns=after_ns)
    await call_until_definite(caller, "EnableStorage", request, StorageView)
    await world.eventually("three replicas are in sync", is_whole, within_s=CONVERGED_WITHIN_S)
    writing = admin.spawn("writes", _write(world, cluster, volume))
    rng, deadline = world.rng("losses"), world.now() + DURATION_S
    while world.now() < deadline:
        await asyncio.sleep(rng.uniform(1.0, 8.0))
        _lose(world, cluster, volume, rng)
    await world.eventually("three replicas are in sync", is_whole, within_s=CONVERGED_WITHIN_S)
    writing.cancel()
    await caller.close()


def _equip(worker: Worker, store: FakeGluster) -> None:
    """Run a pool reconciler in each of the worker's agents."""

    def equip(env: Env, agent: Agent, description: NodeDescription) -> None:
        reconciler = PoolReconciler(env, store, agent.fail_shared_volume_tasks)  # type: ignore[arg-type]
        worker.directed = reconciler.apply_directive

        def describe(notes: Pairs) -> None:
            agent.update_description(replace(description, attributes=notes))

        env.spawn("pool", reconciler.run())
        env.spawn("notes", StorageMonitor(env, lambda: "", reconciler).watch((), describe))

    worker.equip = equip


async def _write(world: World, cluster: SimCluster, stored: GlusterModel) -> None:
    """Write from random nodes while replicas heal."""
    rng = world.rng("writes")
    while True:
        await asyncio.sleep(WRITE_S)
        if rng.random() < HEALED_SHARE:
            stored.heal(rng.choice(stored.places))
        else:
            stored.write(rng.choice(cluster.workers).name)


def _lose(world: World, cluster: SimCluster, stored: GlusterModel, rng: Random) -> None:
    """Temporarily isolate a node, cut its power, or kill only its agent."""
    worker = rng.choice(cluster.workers)
    if not worker.agent.is_up or worker.name in stored.off:
        return
    kind = rng.choice(("cut", "kill", "power"))
    lasts_s = rng.choice((rng.uniform(1.0, 6.0), rng.uniform(6.0, 30.0)))
    world.trace.fault(kind, f"{worker.name} {lasts_s:.1f} s")
    undo = inject_fault(world, worker.agent, "cut" if kind == "cut" else "kill")
    if kind == "power":
        stored.off.add(worker.name)

    def end() -> None:
        stored.off.discard(worker.name)
        undo()

    world.after(lasts_s, end)
