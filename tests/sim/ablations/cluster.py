"""Ablations of cluster safeguards, and the table of all cluster ablations.

Ablations run in a process pool, so they are looked up by name and must undo their patches.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from skep.domain.base import SECOND_NS, NodeId, ServiceId, encode, replace
from skep.domain.rows.objects import IdempotencyRecord, Service
from skep.domain.spec.service import ServiceSpec
from skep.domain.updates import Obstacle
from skep.errors import Rejected
from skep.manager.api.control import service as control
from skep.manager.api.control.core.idempotency import run_once
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.allocator.core import index
from skep.manager.orchestration.dispatcher.core import liveness
from skep.manager.orchestration.dispatcher.core.liveness import GRACE_S, Liveness
from skep.manager.orchestration.dispatcher.core.netproxies import NetproxyTracker
from skep.manager.orchestration.orchestrator.actor import Orchestrator, ServiceReconciler
from skep.manager.orchestration.orchestrator.core import (
    eviction,
    progress,
    reconcile,
    rollout,
    snapshot,
)
from skep.manager.orchestration.orchestrator.core.plan import Plan
from skep.manager.orchestration.orchestrator.core.slots import Slot
from skep.manager.orchestration.orchestrator.core.snapshot import Snapshot
from skep.manager.orchestration.scheduler import actor as scheduler
from skep.manager.orchestration.scheduler.core.requirements import RequirementsReader
from skep.manager.orchestration.scheduler.core.task_requirements import TaskRequirements
from skep.manager.orchestration.scheduler.core.usage import Usage
from skep.manager.orchestration.scheduler.core.volumes import VolumeLocations
from skep.manager.orchestration.services import revisions
from skep.worker.agent import state_store
from skep.worker.agent.state_store import StateStore
from skep.worker.core import start_blockers, stopping
from skep.worker.core.agent import AgentCore
from skep.worker.core.health import HealthTracker
from skep.worker.core.state import Change
from skep.worker.session.standby import StandbyConnections
from tests.sim.ablations import (
    addresses,
    affinity,
    agent_time,
    analysis,
    audiences,
    auto_updates,
    autoscaling,
    backups,
    budgets,
    callers,
    canaries,
    claims,
    clock_jumps,
    copy_checks,
    data,
    datapaths,
    devices,
    disks,
    duplicates,
    engine_outages,
    existing_volumes,
    failover,
    git,
    group_changes,
    group_order,
    group_placement,
    groups,
    handovers,
    history,
    hosts,
    identity,
    image_checks,
    image_copies,
    jobs,
    kills,
    listening,
    lost_copies,
    mass_loss,
    member_data,
    moved_tags,
    moves,
    networks,
    notifications,
    operations,
    overlap,
    permissions,
    power_cuts,
    preflight,
    processes,
    readiness,
    rebalance,
    reboots,
    relays,
    renumbering,
    restores,
    retained_logs,
    reverts,
    shipped_files,
    shipped_moves,
    sidecars,
    sleep,
    stacks,
    storage,
    undo,
)
from tests.sim.ablations.ablation import Ablation
from tests.sim.environment.disk import DiskView

NEVER_NS = 2**62


def find_failing_seed(name: str) -> int | None:
    """Return the first seed that fails under the named ablation, or None if all pass."""
    return ABLATIONS[name].find_failing_seed()


def _request_dedupe(patch: pytest.MonkeyPatch) -> None:
    def run_again(tx: Transaction, method: str, request: Any, kind: Any, run: Any) -> Any:
        if tx.get(IdempotencyRecord, request.request_id) is not None:
            tx.remove(IdempotencyRecord, request.request_id)
        return run_once(tx, method, request, kind, run)

    patch.setattr(control, "run_once", run_again)


def _connection_draining(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(NetproxyTracker, "iter_behind", lambda *_: ())
    # The drain window would hide most of the netproxies' lag.
    patch.setattr(stopping, "DRAIN_WINDOW_S", 0.0)
    networks.skip_idle_wait(patch)


def _predecessor_wait(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Snapshot, "is_stopping", lambda *_: False)
    patch.setattr(Snapshot, "blockers", lambda *_: [])


def _registration_grace(patch: pytest.MonkeyPatch) -> None:
    expect: Callable[[Liveness, float, NodeId], None] = Liveness.expect
    patch.setattr(
        Liveness, "expect", lambda self, now, node_id: expect(self, now - GRACE_S, node_id)
    )


def _worker_sync(patch: pytest.MonkeyPatch) -> None:
    original_save: Callable[[StateStore, Change], Coroutine[Any, Any, None]] = StateStore.save

    async def save(self: StateStore, change: Change) -> None:
        if self._file is None:
            await original_save(self, change)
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
            await self.store.update(
                lambda tx: write_stale_plan(self, tx, service_id, plan), term=self.term
            )
        if plan.recheck_at_ns is not None:
            self.requeue_after(key, (plan.recheck_at_ns - self.store.wall_ns) / 1e9)

    def write_stale_plan(self: Orchestrator, tx: Any, service_id: ServiceId, plan: Any) -> object:
        with pytest.MonkeyPatch.context() as stale:
            stale.setattr(self, "_plan", lambda *_: plan)
            return self._write(tx, service_id)

    patch.setattr(Orchestrator, "reconcile", run)


def _disable_quarantine(patch: pytest.MonkeyPatch) -> None:
    def reject(self: DiskView, path: str, why: str) -> None:
        raise Rejected(f"{path} is unreadable: {why}")

    patch.setattr(DiskView, "quarantine_file", reject)


def _start_first(patch: pytest.MonkeyPatch) -> None:
    def stop_immediately(snapshot: Snapshot, slot: Slot, plan: Plan) -> None:
        for old in slot.predecessors:
            plan.decide().stop(old, "at once")

    patch.setattr(reconcile, "_stop_predecessors", stop_immediately)


def _default_order(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(revisions, "find_obstacle", lambda *_: Obstacle("what Swarm's defaults are for"))


def _disable_stop_first_fallback(patch: pytest.MonkeyPatch) -> None:
    resolve = revisions._with_resolved_policy
    patch.setattr(
        revisions, "_with_resolved_policy", lambda *of: replace(resolve(*of), may_stop_first=False)
    )


def _allow_shared_host_resources(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(snapshot, "excludes_successor", lambda _: False)


def _parallelism(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(rollout._Rollout, "_count_free", lambda *_: rollout._UNLIMITED)


def _skip_first_batch_verification(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(rollout._Rollout, "_is_proven", lambda _: True)


def _counted_failures(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(rollout._Rollout, "_record_failures", lambda _: None)


def _healthy_deadline(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(progress, "_deadline_ns", lambda *_: NEVER_NS)


def _wait_for_unplaceable_slots(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(progress, "_is_unplaceable", lambda _snapshot, slot: not slot.was_ever_placed)


def _require_capacity_on_every_node(patch: pytest.MonkeyPatch) -> None:
    """Require a global service's release to fit on every node."""
    patch.setattr(snapshot.Snapshot, "placed_revisions", frozenset())


def _require_start_on_every_node(patch: pytest.MonkeyPatch) -> None:
    """Require a global service's release to start on every node."""
    patch.setattr(rollout._Rollout, "_find_excused", lambda _: set())


def _preparation_before_stop(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(progress, "_may_take_over", progress.is_held_back)


def _disable_in_place_replacement(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(scheduler, "place_as_replacement", lambda placement, *_: placement)


def _ignore_predecessors(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RequirementsReader, "_granted_memory_bytes", lambda *_: 0)


def _no_standby(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(StandbyConnections, "maintain", lambda self, addresses: None)


def _disable_scheduler_batching(patch: pytest.MonkeyPatch) -> None:
    take = Usage.take
    patch.setattr(Usage, "take", lambda self, view, _: take(self, view, NEVER_NS))


def _ignore_restart_loops(patch: pytest.MonkeyPatch) -> None:
    """Treat a running task as stable, regardless of its predecessors' failures."""
    patch.setattr(eviction, "steady_after_ns", lambda *_: 0)


def _delay_first_health_check(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(HealthTracker, "delay_s", lambda self, _now: self.check.interval_ns / SECOND_NS)
    patch.setattr(HealthTracker, "first_delay_s", HealthTracker.delay_s)


def _move_stop_first(patch: pytest.MonkeyPatch) -> None:
    def move_immediately(snapshot: Snapshot, slot: Slot, why: str, plan: Plan, moving: int) -> int:
        eviction.replace_immediately(snapshot, slot, why, plan)
        return 0

    patch.setattr(reconcile, "move_slot", move_immediately)


def _restored_revisions(patch: pytest.MonkeyPatch) -> None:
    def always_new(tx: Transaction, service: Service, spec: ServiceSpec, number: int) -> int:
        is_outdated = revisions.needs_new_tasks(service.spec, spec)
        return number if is_outdated else service.task_revision

    patch.setattr(revisions, "_task_revision", always_new)


def _release_addresses_early(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(index, "holds_addresses", lambda task: task.is_wanted and not task.is_terminal)


def _replace_lost_tasks_immediately(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(reconcile, "replace_lost", eviction.replace_immediately)


def _ignore_local_predecessor(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(start_blockers, "_predecessor", lambda *_: None)


def _disable_self_fencing(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(AgentCore, "_leader_checked", lambda *_: None)


def _skip_fencing_delay(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(liveness, "fencing_delay_s", lambda of: 0.0 if of.is_exclusive else None)


def _pinned_tasks(patch: pytest.MonkeyPatch) -> None:
    restrict: Callable[[VolumeLocations, TaskRequirements], TaskRequirements] = (
        VolumeLocations.restrict
    )

    def ignore_pin(self: VolumeLocations, demand: TaskRequirements) -> TaskRequirements:
        return demand if demand.task.pinned_node_id is not None else restrict(self, demand)

    patch.setattr(VolumeLocations, "restrict", ignore_pin)


def _ignore_node_changes(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Orchestrator, "keys_for", ServiceReconciler.keys_for)


# Each seed range starts with the early seed that failed fastest. A scenario written for one
# safeguard fails with any seed.
ABLATIONS = {
    # A request that is retried with the same ID is executed once.
    "request dedupe": Ablation(_request_dedupe, "lost-answers", range(1, 6), ("already exists",)),
    # A task is stopped only after all netproxies have stopped routing to it.
    "connection draining": Ablation(
        _connection_draining, "calm", range(13, 23), ("signaled while in use",)
    ),
    # A replacement starts only after its predecessor has stopped.
    "predecessor wait": Ablation(
        _predecessor_wait, "calm", range(2, 12), ("two processes in one slot",)
    ),
    # A new leader does not know how long a node has been unresponsive.
    "registration grace": Ablation(
        _registration_grace, "cluster", range(7, 27), ("after an election",)
    ),
    # A worker persists a status before reporting it, and a term before acting on it.
    "worker syncs before reporting": Ablation(_worker_sync, "outages", range(5), ("run again",)),
    # A reconcile pass plans against the same state that it writes to.
    "plan in transaction": Ablation(
        _plan_in_transaction,
        "calm",
        range(70, 80),
        # A stale plan may stop a task for a successor that another revision has made outdated.
        ("AssertionError", "does not match revision", "successor is not ready to start"),
    ),
    # The old task keeps running until the new one is healthy.
    "start first": Ablation(_start_first, "calm", range(10), ("stops serving",)),
    # Start-first is the default for services that can briefly run twice.
    "default order": Ablation(
        _default_order, "open-order", range(6), ("interrupted", "the update or rollback finishes")
    ),
    # The default falls back to stop-first if there is capacity for only one task.
    "stop-first fallback": Ablation(
        _disable_stop_first_fallback, "open-order", range(6), ("the update or rollback finishes",)
    ),
    # The old task also stops first if it holds a resource that is exclusive on its node.
    "exclusive host resources": Ablation(
        _allow_shared_host_resources, "full-house", range(11, 21), ("replicas of the new release",)
    ),
    # No more slots are updated concurrently than the policy allows.
    "parallelism": Ablation(
        _parallelism,
        "calm",
        range(1, 11),
        ("are already updating", "serving slots, expected at least"),
    ),
    # The first batch of an update must prove the release.
    "first batch verification": Ablation(
        _skip_first_batch_verification, "calm", range(10), ("proven too early",)
    ),
    # Failed slots are counted, and too many fail the update.
    "failure counting": Ablation(
        _counted_failures, "calm", range(9, 29), ("the release never served", "not converged")
    ),
    # A task that never becomes healthy eventually fails.
    "healthy deadline": Ablation(
        _healthy_deadline, "hanging", range(5), ("the update is abandoned",)
    ),
    # Unschedulable tasks are processed in batches.
    "scheduler batching": Ablation(
        _disable_scheduler_batching,
        "crowds",
        range(3),
        (
            "leadership has just changed",
            "has no leader",
            "is not the leader",
            "the leader changed",
            "deadline exceeded",
        ),
    ),
    # Workers of a large cluster keep standby connections to followers.
    "standby": Ablation(_no_standby, "standby", range(1), ("after losing their leader",)),
    # The first health check runs soon after a task starts.
    "early first health check": Ablation(
        _delay_first_health_check, "rare-tests", range(4), ("3 replicas",)
    ),
    # A service in a restart loop is not converged, even while a task is running.
    "restart loops": Ablation(
        _ignore_restart_loops, "restart-loop", range(2), ("converged between two failures",)
    ),
    # A slot without a suitable node does not block a release.
    "unplaceable slots": Ablation(
        _wait_for_unplaceable_slots, "full-house", range(10), ("replicas of the new release",)
    ),
    # A full node does not block a release on other nodes.
    "full nodes": Ablation(
        _require_capacity_on_every_node, "one-is-full", range(2), ("replicas of the new release",)
    ),
    # A node that cannot prepare a release does not block it on other nodes.
    "nodes that reject a release": Ablation(
        _require_start_on_every_node, "one-refuses", range(2), ("replicas of the new release",)
    ),
    # A serving task is stopped only once its successor is assigned and ready to start.
    "preparation before stop": Ablation(
        _preparation_before_stop, "misspelt", range(4), ("not ready to start",)
    ),
    # A successor may be scheduled in place of the old task.
    "in-place replacement": Ablation(
        _disable_in_place_replacement, "full-house", range(8, 18), ("replicas of the new release",)
    ),
    # The system memory reservation does not block a replacement.
    "replacements use system memory": Ablation(
        _ignore_predecessors, "system-memory", range(3), ("replicas of the new release",)
    ),
    # An evicted task keeps running until its successor is healthy.
    "moves start first": Ablation(_move_stop_first, "drains", range(10), ("stops serving",)),
    # A task that is still running when its node returns is kept, unless it was replaced.
    "kept when its node returns": Ablation(
        _replace_lost_tasks_immediately, "cut-off", range(5), ("was restarted",)
    ),
    # A worker never runs two tasks of one slot concurrently, regardless of its assignments.
    "one task per slot on a node": Ablation(
        _ignore_local_predecessor, "returns", range(2, 12), ("alongside",)
    ),
    # A worker that has lost the leader stops its exclusive tasks.
    "self-fencing": Ablation(_disable_self_fencing, "cut-off", range(5), ("alongside",)),
    # An exclusive task is replaced only once it is certain to have stopped.
    "fencing delay": Ablation(_skip_fencing_delay, "cut-off", range(5), ("alongside",)),
    # A global service's task runs on the node it was created for.
    "global tasks are pinned": Ablation(
        _pinned_tasks, "everywhere", range(8, 18), ("concurrently",)
    ),
    # A node that becomes eligible immediately gets a global service's task.
    "newly eligible nodes": Ablation(
        _ignore_node_changes, "everywhere", range(3, 13), ("has had no task", "not within")
    ),
    # After a rollback, tasks still running the restored revision are up to date again.
    "restored revisions": Ablation(
        _restored_revisions, "calm", range(9, 29), ("are serving but outdated",)
    ),
    # A task keeps its addresses until it has exited.
    "held addresses": Ablation(
        _release_addresses_early, "cluster", range(17, 70), ("is allocated to both task",)
    ),
    # A task that is reachable only by name or virtual IP is also drained.
    "connection draining on networks": Ablation(
        networks.drain_only_published_ports,
        "calm",
        range(6, 9),
        ("signaled while in use", "with requests in flight"),
    ),
    # In-flight requests complete before a task is stopped.
    "in-flight requests": Ablation(
        networks.skip_idle_wait, "calm", range(10), ("with requests in flight",)
    ),
    # A netproxy acknowledges a version only after applying it, including DNS records.
    "applied before acknowledged": Ablation(
        networks.acknowledge_early, "calm", range(1, 11), ("acknowledged", "while in use")
    ),
    # A netproxy that was disconnected for a long time receives the full state.
    "full state after a gap": Ablation(
        networks.skip_full_state, "lost-changes", (0, 2), ("services differ",)
    ),
    # A task keeps its own names while it does not serve traffic.
    "own names": Ablation(
        networks.name_only_serving_tasks, "own-names", range(2), ("does not resolve to",)
    ),
    # An exited task is detached from its networks.
    "detach": Ablation(networks.detach, "attachments", range(5), ("unexpectedly attached",)),
    # A failed detach is retried.
    "detach retry": Ablation(
        networks.skip_take_over, "attachments", range(5), ("unexpectedly attached",)
    ),
    "preparation cleanup": Ablation(
        networks.skip_preparation_cleanup, "attachments", range(5), ("unexpectedly attached",)
    ),
    # A restarted netproxy restores its attachments and serves DNS for them.
    "persisted attachments": Ablation(
        networks.persisted_attachments, "attachments", range(5), ("tasks without DNS",)
    ),
    # An unreadable record crashes neither the agent nor the netproxy.
    "quarantined records": Ablation(
        _disable_quarantine, "damaged-records", range(5), ("is unreadable",)
    ),
    # Running tasks keep their networks when a record is unreadable.
    "reattachment": Ablation(
        networks.ignore_unreadable_attachments,
        "damaged-records",
        range(5),
        ("tasks without DNS", "attached"),
    ),
    **addresses.ABLATIONS,
    **datapaths.ABLATIONS,
    # A full network is expanded.
    "network expansion": Ablation(networks.growth, "calm", range(9, 19), ("converged",)),
    # Running tasks get routes to a network's new subnets.
    "routes to new subnets": Ablation(
        networks.skip_subnet_routes, "calm", range(9, 19), ("has routes to",)
    ),
    # Connections to a lost node are reset, but only if its machine is unreachable too.
    "resets": Ablation(networks.resets, "lost-machine", range(2), ("clients notice",)),
    "reachable machines": Ablation(
        networks.assume_unreachable,
        "lost-machine",
        range(2),
        ("although the machine is reachable",),
    ),
    # A node that is itself isolated resets no connections.
    "isolated probers": Ablation(
        networks.ignore_isolation, "lost-machine", range(4), ("by an isolated machine",)
    ),
    # When the machine returns, its ends of the connections are reset too.
    "both ends": Ablation(networks.keep_remote_ends, "lost-machine", range(2), ("servers notice",)),
    # A config is immutable: new content creates a new object.
    "new content, new object": Ablation(
        storage.mutate_configs, "files", range(5), ("has different content",)
    ),
    # A task gets exactly the objects that its spec references.
    "exact object": Ablation(storage.serve_latest_config, "files", range(5), ("starts with",)),
    # A node receives only the configs and secrets of its own tasks.
    "only needed files": Ablation(storage.send_all_files, "files", range(5), ("ever needed",)),
    # A node drops configs and secrets that its tasks no longer need.
    "unneeded files are dropped": Ablation(
        storage.retain_files, "files", range(5), ("no task has needed", "no task needs")
    ),
    # A worker keeps configs and secrets only in memory.
    "files in memory": Ablation(storage.persist_files, "files", range(5), ("to its disk",)),
    # A worker removes the secrets of variables from the errors that it reports.
    "secrets are not quoted": Ablation(
        storage.quote_secrets, "secret-variables", range(5), ("to its disk", "contains its secret")
    ),
    # A worker drops the secrets of a task's variables when the task exits.
    "variables are dropped": Ablation(
        storage.retain_variables, "secret-variables", range(5), ("only the current task",)
    ),
    # Managers encrypt configs and secrets on disk.
    "encrypted disks": Ablation(storage.encrypted, "files", range(5), ("to its disk",)),
    # A slot stays on the node that has its volume.
    "pinned slots": Ablation(storage.pinned, "files", range(5), ("database.1 is placed on",)),
    # Services that share a volume run on the same node.
    "shared volumes": Ablation(storage.shared, "files", range(5), ("reader.1 is placed on",)),
    # A node must delete a removed volume before it gets a task with a new volume of that name.
    "removed volumes first": Ablation(
        # The task then waits for a new copy, and the deletion of the old one waits for the task.
        storage.removed_first,
        "removed-volumes",
        range(5),
        ("all services converge",),
    ),
    # A removed volume is deleted only after its last task has exited.
    "removed volumes last": Ablation(
        storage.removed_in_use, "removed-volumes", range(5), ("deletes the files",)
    ),
    # A node with the only copy of a volume can be removed only by force.
    "content of removed nodes": Ablation(
        storage.skip_data_loss_check, "lost-volumes", range(5), ("without force",)
    ),
    # After a volume is lost, no task starts with an empty one until an operator accepts that.
    "lost content": Ablation(
        storage.lost_content,
        "lost-volumes",
        range(5),
        ("two processes in one slot", "empty volume", "silently empty storage"),
    ),
    # Objects in use cannot be removed.
    "objects in use": Ablation(
        storage.remove_objects_in_use, "files", range(5), ("needs it for its spec",)
    ),
    # Objects that tasks of an earlier revision still use cannot be removed.
    "objects in use by old tasks": Ablation(
        storage.ignore_old_task_specs, "files", range(5), ("needs it for task",)
    ),
    # A stack's configs and secrets are removed with it.
    "stack files are removed": Ablation(
        storage.keep_stack_files, "files", range(5), ("left behind",)
    ),
    # A relative mount keeps its volume, whatever the next deploy mounts.
    "project roots are kept": Ablation(
        storage.forget_project_roots, "project-mounts", range(2), ("separated a service",)
    ),
    # A lost storage node is replaced only if the other replicas are in sync.
    "replicas in sync": Ablation(
        storage.skip_sync_check, "copies", range(10, 20), ("writes are lost",)
    ),
    **duplicates.DUPLICATES,
    **autoscaling.AUTOSCALING,
    **canaries.CANARIES,
    **undo.UNDO,
    **readiness.READINESS,
    **listening.LISTENING,
    **sidecars.SIDECARS,
    **disks.DISKS,
    **retained_logs.RETAINED_LOGS,
    **data.DATA,
    **handovers.HANDOVERS,
    **history.HISTORY,
    **analysis.ANALYSIS,
    **audiences.AUDIENCES,
    **callers.CALLERS,
    **identity.IDENTITY,
    **jobs.JOBS,
    **backups.BACKUPS,
    **kills.KILLS,
    **agent_time.AGENT_TIME,
    **relays.RELAYS,
    **shipped_files.SHIPPED_FILES,
    **shipped_moves.SHIPPED_MOVES,
    **mass_loss.MASS_LOSS,
    **auto_updates.AUTO_UPDATES,
    **image_checks.IMAGE_CHECKS,
    **failover.FAILOVER,
    **image_copies.IMAGE_COPIES,
    **moved_tags.MOVED_TAGS,
    **engine_outages.ENGINE_OUTAGES,
    **renumbering.RENUMBERING,
    **reverts.REVERTS,
    **hosts.HOSTS,
    **preflight.PREFLIGHT,
    **git.GIT,
    **notifications.NOTIFICATIONS,
    **permissions.PERMISSIONS,
    **budgets.BUDGETS,
    **claims.CLAIMS,
    **operations.OPERATIONS,
    **moves.MOVES,
    **sleep.SLEEP,
    **overlap.OVERLAP,
    **clock_jumps.CLOCK_JUMPS,
    **groups.GROUPS,
    **group_order.GROUP_ORDER,
    **group_placement.GROUP_PLACEMENT,
    **group_changes.GROUP_CHANGES,
    **reboots.REBOOTS,
    **affinity.AFFINITY,
    **power_cuts.POWER_CUTS,
    **rebalance.REBALANCE,
    **restores.RESTORES,
    **lost_copies.LOST_COPIES,
    **copy_checks.COPY_CHECKS,
    **processes.PROCESSES,
    **devices.DEVICES,
    **member_data.MEMBER_DATA,
    **existing_volumes.EXISTING_VOLUMES,
    **stacks.STACKS,
}
