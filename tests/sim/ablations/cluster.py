"""The cluster's safeguards, which are disabled one at a time.

An ablation runs in a process of the test's pool, so it is found there by its name, and undoes its
changes.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from skep.domain.base import SECOND_NS, NodeId, ServiceId, encode, replace
from skep.domain.rows.objects import IdempotencyRecord, Service
from skep.domain.rows.states import DesiredState
from skep.domain.spec.service import ServiceSpec
from skep.domain.updates import Obstacle
from skep.errors import Rejected
from skep.manager.allocator.core import index
from skep.manager.control import service as control
from skep.manager.control.core.idempotency import run_once
from skep.manager.dispatcher.core import liveness
from skep.manager.dispatcher.core.drain import DrainTracker
from skep.manager.dispatcher.core.liveness import GRACE_S, Liveness
from skep.manager.orchestrator.actor import Orchestrator, ServiceReconciler
from skep.manager.orchestrator.core import eviction, progress, reconcile, rollout, snapshot
from skep.manager.orchestrator.core.plan import Plan
from skep.manager.orchestrator.core.slots import Slot
from skep.manager.orchestrator.core.snapshot import Snapshot
from skep.manager.scheduler import actor as scheduler
from skep.manager.scheduler.core.filters import TaskRequirements
from skep.manager.scheduler.core.usage import Usage
from skep.manager.scheduler.core.volumes import VolumeLocations
from skep.manager.services import revisions
from skep.manager.store.core.transaction import Transaction
from skep.worker.agent import state_store
from skep.worker.agent.state_store import StateStore
from skep.worker.core import start_blockers, stopping
from skep.worker.core.agent import AgentCore
from skep.worker.core.health import HealthTracker
from skep.worker.core.state import Change
from skep.worker.session.standby import StandbyConnections
from tests.sim.ablations import (
    data,
    disks,
    duplicates,
    history,
    identity,
    jobs,
    networks,
    permissions,
    stacks,
    storage,
)
from tests.sim.ablations.ablation import Ablation
from tests.sim.environment.disk import DiskView

NEVER_NS = 2**62


def found_by(name: str) -> int | None:
    """The first seed that fails; None if none does."""
    return ABLATIONS[name].found_by()


def _request_dedupe(patch: pytest.MonkeyPatch) -> None:
    def always(tx: Transaction, method: str, request: Any, kind: Any, run: Any) -> Any:
        if tx.get(IdempotencyRecord, request.request_id) is not None:
            tx.remove(IdempotencyRecord, request.request_id)
        return run_once(tx, method, request, kind, run)

    patch.setattr(control, "run_once", always)


def _drain_hold(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(DrainTracker, "applied_everywhere", lambda *_: True)
    # Its short wait would hide most of what the netproxies lack.
    patch.setattr(stopping, "DRAIN_WINDOW_S", 0.0)
    networks.awaited_answers(patch)


def _predecessor_wait(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Snapshot, "is_stopping", lambda *_: False)
    patch.setattr(Snapshot, "blockers", lambda *_: [])


def _registration_grace(patch: pytest.MonkeyPatch) -> None:
    expect: Callable[[Liveness, float, NodeId], None] = Liveness.expect
    patch.setattr(
        Liveness, "expect", lambda self, now, node_id: expect(self, now - GRACE_S, node_id)
    )


def _worker_sync(patch: pytest.MonkeyPatch) -> None:
    replaced: Callable[[StateStore, Change], Coroutine[Any, Any, None]] = StateStore.save

    async def save(self: StateStore, change: Change) -> None:
        if self._file is None:
            await replaced(self, change)
            return
        self._file.append(state_store._frame(encode(change)))
        self.state.apply(change)

    patch.setattr(StateStore, "save", save)


def _plan_in_transaction(patch: pytest.MonkeyPatch) -> None:
    async def run(self: Orchestrator, key: object) -> None:
        service_id = ServiceId(str(key))
        plan = self._plan(self._snapshot(self.store.tables, service_id, self.store.wall_ns))
        if not plan.is_empty:
            await self.env.turn()
            await self.store.update(lambda tx: written(self, tx, service_id, plan), term=self.term)
        if plan.recheck_at_ns is not None:
            self.requeue_after(key, (plan.recheck_at_ns - self.store.wall_ns) / 1e9)

    def written(self: Orchestrator, tx: Any, service_id: ServiceId, plan: Any) -> object:
        with pytest.MonkeyPatch.context() as stale:
            stale.setattr(self, "_plan", lambda *_: plan)
            return self._write(tx, service_id)

    patch.setattr(Orchestrator, "reconcile", run)


def _records_set_aside(patch: pytest.MonkeyPatch) -> None:
    def refuse(self: DiskView, path: str, why: str) -> None:
        raise Rejected(f"{path} can't be read: {why}")

    patch.setattr(DiskView, "quarantine_file", refuse)


def _start_first(patch: pytest.MonkeyPatch) -> None:
    def at_once(snapshot: Snapshot, slot: Slot, plan: Plan) -> None:
        for old in slot.predecessors:
            plan.decide().set_desired(old, DesiredState.SHUTDOWN, "at once")

    patch.setattr(reconcile, "_stop_predecessors", at_once)


def _default_order(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(revisions, "find_obstacle", lambda *_: Obstacle("what Swarm's defaults are for"))


def _order_without_room(patch: pytest.MonkeyPatch) -> None:
    decided = revisions._with_resolved_policy
    patch.setattr(
        revisions, "_with_resolved_policy", lambda *of: replace(decided(*of), may_stop_first=False)
    )


def _single_holders(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(snapshot, "excludes_successor", lambda _: False)


def _parallelism(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(rollout, "_free_parallelism", lambda *_: None)


def _proof(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(
        rollout, "_with_proof", lambda _snapshot, status, _views: replace(status, is_proven=True)
    )


def _counted_failures(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(rollout, "_with_failures", lambda status, _views: status)


def _healthy_deadline(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(progress, "_deadline_ns", lambda *_: NEVER_NS)


def _slots_without_place(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(progress, "_is_unplaceable", lambda _snapshot, slot: not slot.was_ever_placed)


def _one_for_all(patch: pytest.MonkeyPatch) -> None:
    """A global service's release must fit on each node."""
    patch.setattr(progress, "is_placed_elsewhere", lambda *_: False)


def _any_failure(patch: pytest.MonkeyPatch) -> None:
    """A global service's release must start on each node."""
    patch.setattr(rollout, "_excused_slots", lambda _: set())


def _preparation_before_stop(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(progress, "_may_take_over", progress.is_held_back)


def _kept_places(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(scheduler, "place_as_replacement", lambda placement, *_: placement)


def _no_standby(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(StandbyConnections, "maintain", lambda self, addresses: None)


def _parts_of_a_crowd(patch: pytest.MonkeyPatch) -> None:
    take = Usage.take
    patch.setattr(Usage, "take", lambda self, view, _: take(self, view, NEVER_NS))


def _no_steadiness(patch: pytest.MonkeyPatch) -> None:
    """A task is as good as any other, whatever became of those before it."""
    patch.setattr(eviction, "steady_after_ns", lambda *_: 0)


def _first_test(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(HealthTracker, "delay_s", lambda self, _now: self.check.interval_ns / SECOND_NS)


def _soft_moves(patch: pytest.MonkeyPatch) -> None:
    def at_once(snapshot: Snapshot, slot: Slot, why: str, plan: Plan, moving: int) -> int:
        eviction.replace_immediately(snapshot, slot, why, plan)
        return 0

    patch.setattr(reconcile, "move_slot", at_once)


def _restored_revisions(patch: pytest.MonkeyPatch) -> None:
    def always_new(tx: Transaction, service: Service, spec: ServiceSpec, number: int) -> int:
        is_outdated = revisions.needs_new_tasks(service.spec, spec)
        return number if is_outdated else service.task_revision

    patch.setattr(revisions, "_task_revision", always_new)


def _held_addresses(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(index, "holds_addresses", lambda task: task.is_wanted and not task.is_terminal)


def _kept_tasks(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(reconcile, "replace_lost", eviction.replace_immediately)


def _one_of_a_slot(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(start_blockers, "_predecessor", lambda *_: None)


def _stopped_alone(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(AgentCore, "_leader_checked", lambda *_: None)


def _certain_end(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(liveness, "fencing_delay_s", lambda of: 0.0 if of.is_exclusive else None)


def _pinned_tasks(patch: pytest.MonkeyPatch) -> None:
    pinned: Callable[[VolumeLocations, TaskRequirements], TaskRequirements] = (
        VolumeLocations.restrict
    )

    def anywhere(self: VolumeLocations, demand: TaskRequirements) -> TaskRequirements:
        return demand if demand.task.pinned_node_id is not None else pinned(self, demand)

    patch.setattr(VolumeLocations, "restrict", anywhere)


def _seen_nodes(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Orchestrator, "keys_for", ServiceReconciler.keys_for)


# Each begins with the seed that found it fastest among the first ones. Scenarios that are made for
# a safeguard find it with any seed.
ABLATIONS = {
    # A request that is repeated with its id is executed once.
    "request dedupe": Ablation(_request_dedupe, "lost-answers", range(1, 6), ("already exists",)),
    # A task is stopped only when no netproxy sends it connections any more.
    "drain hold": Ablation(_drain_hold, "calm", range(13, 23), ("signalled while in use",)),
    # A replacement starts when the replaced task has stopped.
    "predecessor wait": Ablation(
        _predecessor_wait, "calm", range(2, 12), ("two processes of one slot",)
    ),
    # A new leader doesn't know how long a node has been silent.
    "registration grace": Ablation(
        _registration_grace, "cluster", range(7, 27), ("after an election",)
    ),
    # No status is reported, and no term obeyed, before it is on the worker's disk.
    "worker's sync before report": Ablation(_worker_sync, "outages", range(5), ("run again",)),
    # A pass decides on the same state that it writes to.
    "plan in transaction": Ablation(
        _plan_in_transaction, "calm", range(3, 23), ("AssertionError",)
    ),
    # The old task goes on until the new one is healthy.
    "start first": Ablation(_start_first, "calm", range(10), ("stops serving",)),
    # It is the default of services that can run twice for a moment,
    "default order": Ablation(
        _default_order, "open-order", range(6), ("interrupted", "the end of")
    ),
    # and the old task stops first all the same where there is room for one only.
    "order without room": Ablation(_order_without_room, "open-order", range(6), ("the end of",)),
    # It also stops first if it has something that no other task can have on its node.
    "single holders": Ablation(
        _single_holders, "full-house", range(11, 21), ("copies of the new release",)
    ),
    # No more slots change at a time than the policy allows.
    "parallelism": Ablation(_parallelism, "calm", range(1, 11), ("change already", "was to keep")),
    # The first slots of an update prove its release.
    "proof": Ablation(_proof, "calm", range(10), ("proven too early",)),
    # Failed slots are counted, and too many end the update.
    "counted failures": Ablation(
        _counted_failures, "calm", range(9, 29), ("the release has never served",)
    ),
    # A task that never gets healthy fails in the end.
    "healthy deadline": Ablation(_healthy_deadline, "hanging", range(5), ("given up",)),
    # Tasks that fit nowhere are looked at in parts.
    "parts of a crowd": Ablation(
        _parts_of_a_crowd,
        "crowds",
        range(3),
        ("leadership has just changed", "has no leader", "the leader has changed"),
    ),
    # Workers of a large cluster keep connections to the managers that don't lead.
    "standby": Ablation(_no_standby, "standby", range(1), ("after their leader was lost",)),
    # A task's health is checked soon after its start.
    "first test": Ablation(_first_test, "rare-tests", range(4), ("3 copies",)),
    # A service whose tasks fail again and again hasn't converged while one runs.
    "steadiness": Ablation(
        _no_steadiness, "restart-loop", range(2), ("converged between two failures",)
    ),
    # A slot without a suitable node doesn't hold up a release,
    "slots without a place": Ablation(
        _slots_without_place, "full-house", range(10), ("copies of the new release",)
    ),
    # nor does a full node keep one from others,
    "nodes without room": Ablation(
        _one_for_all, "one-is-full", range(2), ("copies of the new release",)
    ),
    # nor one that can't get it ready,
    "nodes that refuse": Ablation(
        _any_failure, "one-refuses", range(2), ("copies of the new release",)
    ),
    # and a serving task is stopped only if its successor is on a node, and ready to start,
    "preparation before stop": Ablation(
        _preparation_before_stop, "misspelt", range(4), ("can start",)
    ),
    # for which it may have the place of the old one.
    "kept places": Ablation(
        _kept_places, "full-house", range(8, 18), ("copies of the new release",)
    ),
    # A task that must leave its node goes on until its successor is healthy.
    "moves start first": Ablation(_soft_moves, "drains", range(10), ("stops serving",)),
    # A task that still runs when its node returns is kept, unless it was replaced.
    "kept when its node returns": Ablation(_kept_tasks, "cut-off", range(5), ("was not kept",)),
    # A worker starts no task beside another one of its slot, whatever managers assign.
    "one of a slot on a node": Ablation(_one_of_a_slot, "returns", range(2, 12), ("beside",)),
    # An exclusive task is stopped by its worker if that has no leader,
    "stopped without a leader": Ablation(_stopped_alone, "cut-off", range(5), ("beside",)),
    # and replaced once that is certain.
    "replaced once it has ended": Ablation(_certain_end, "cut-off", range(5), ("beside",)),
    # A task of a global service runs on the node that it is for,
    "one on each node": Ablation(_pinned_tasks, "everywhere", range(8, 18), ("at once",)),
    # and a suitable node gets one at once.
    "nodes that fit again": Ablation(
        _seen_nodes, "everywhere", range(3, 13), ("is without a task", "not within")
    ),
    # Tasks that still run from the earlier revision are right again after a rollback.
    "restored revisions": Ablation(
        _restored_revisions, "calm", range(9, 29), ("run, and are not right",)
    ),
    # A task keeps its addresses until it has ended.
    "held addresses": Ablation(
        _held_addresses, "cluster", range(17, 70), ("is allocated to both task",)
    ),
    # A task that is only reached by names and virtual addresses is drained as well.
    "drain hold on networks": Ablation(
        networks.drain_of_networks,
        "calm",
        range(6, 9),
        ("signalled while in use", "with requests under way"),
    ),
    # Pending requests are answered first.
    "awaited answers": Ablation(
        networks.awaited_answers, "calm", range(10), ("with requests under way",)
    ),
    # What a netproxy acknowledges is applied, names included.
    "applied before acknowledged": Ablation(
        networks.in_force_first, "calm", range(1, 11), ("acknowledged", "while in use")
    ),
    # A netproxy that was away for long gets the whole state.
    "the whole on a gap": Ablation(
        networks.whole_on_a_gap, "lost-changes", (0, 2), ("converged", "and leads by")
    ),
    # An ended task is detached from its networks,
    "detach": Ablation(networks.detach, "attachments", range(5), ("should not be",)),
    # also if that failed the first time.
    "hold": Ablation(networks.hold, "attachments", range(5), ("should not be",)),
    "undone preparations": Ablation(
        networks.undone_preparations, "attachments", range(5), ("should not be",)
    ),
    # A netproxy that restarts knows the attached tasks, and answers their names.
    "persisted attachments": Ablation(
        networks.persisted_attachments, "attachments", range(5), ("not answered for",)
    ),
    # A record that can't be read ends no agent and no netproxy,
    "records set aside": Ablation(
        _records_set_aside, "damaged-records", range(5), ("can't be read",)
    ),
    # and costs no running task its networks.
    "attached again": Ablation(
        networks.attached_again, "damaged-records", range(5), ("not answered for", "attached")
    ),
    # A full network grows,
    "growth": Ablation(networks.growth, "calm", range(3, 13), ("converged",)),
    # and running tasks reach its new subnets.
    "ways to subnets": Ablation(networks.ways_to_subnets, "calm", range(9, 19), ("has a way to",)),
    # Connections to a lost node are reset if its machine doesn't answer, either,
    "resets": Ablation(networks.resets, "lost-machine", range(2), ("clients notice",)),
    "silent machines": Ablation(
        networks.silent_machines, "lost-machine", range(2), ("though the machine answers",)
    ),
    # but not by a node that is cut off itself;
    "reachable others": Ablation(
        networks.reachable_others, "lost-machine", range(4), ("by a machine that reaches none",)
    ),
    # and once it is back, at both ends.
    "both ends": Ablation(networks.both_ends, "lost-machine", range(2), ("servers notice",)),
    # A config never changes: new content is a new object.
    "new content, new object": Ablation(
        storage.new_objects, "files", range(5), ("another content",)
    ),
    # A task gets exactly the objects that its spec names.
    "the very object": Ablation(storage.very_objects, "files", range(5), ("starts with",)),
    # A node has the configs and secrets of its own tasks,
    "needed files alone": Ablation(storage.needed_alone, "files", range(5), ("ever needed",)),
    # no longer than they need them,
    "files taken back": Ablation(storage.taken_back, "files", range(5), ("no task needs",)),
    # and only in memory.
    "files in memory": Ablation(storage.in_memory, "files", range(5), ("to its disk",)),
    # Managers have all of them, and write them encrypted.
    "encrypted disks": Ablation(storage.encrypted, "files", range(5), ("to its disk",)),
    # A slot stays where its volume is,
    "pinned slots": Ablation(storage.pinned, "files", range(5), ("database.1 is put on",)),
    # and services that share a volume are on the same node.
    "shared volumes": Ablation(storage.shared, "files", range(5), ("reader.1 is put on",)),
    # A node gets no task with a volume before it has deleted a removed one of that name.
    "removed volumes first": Ablation(
        storage.removed_first, "removed-volumes", range(5), ("a removed volume", "a newer volume")
    ),
    # It deletes that when the last task with it has ended.
    "removed volumes last": Ablation(
        storage.removed_in_use, "removed-volumes", range(5), ("deletes the files",)
    ),
    # A node with the only content of a volume is removed by force only,
    "content of removed nodes": Ablation(
        storage.removed_by_mistake, "lost-volumes", range(5), ("by mistake",)
    ),
    # and then no task starts with an empty volume, unless an operator accepts that.
    "lost content": Ablation(
        storage.lost_content,
        "lost-volumes",
        range(5),
        ("two processes of one slot", "empty volume", "silently empty storage"),
    ),
    # Objects in use can't be removed,
    "kept in use": Ablation(storage.kept_in_use, "files", range(5), ("by its spec",)),
    # nor those that tasks of an earlier revision still use.
    "kept for tasks": Ablation(storage.kept_for_tasks, "files", range(5), ("needs it by task",)),
    # A stack's configs and secrets are removed with it.
    "whole stacks": Ablation(storage.whole_stacks, "files", range(5), ("left behind",)),
    # A lost node that stores is replaced only if the other copies lack nothing.
    "whole copies": Ablation(storage.whole_copies, "copies", range(10, 20), ("writes are lost",)),
    **duplicates.DUPLICATES,
    **disks.DISKS,
    **data.DATA,
    **history.HISTORY,
    **identity.IDENTITY,
    **jobs.JOBS,
    **permissions.PERMISSIONS,
    **stacks.STACKS,
}
