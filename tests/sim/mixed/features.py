"""Counts the features that a run has exercised, from committed changes rather than requests."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from skep.domain.messages.control import WatchAction
from skep.domain.rows.auto_updates import IMAGE_UPDATE
from skep.domain.rows.canary import CanaryPhase
from skep.domain.rows.git import GIT_DEPLOY
from skep.domain.rows.images import CachedImage
from skep.domain.rows.nodes import Availability, Node, NodeState
from skep.domain.rows.notifications import Notification
from skep.domain.rows.objects import Secret, Service, Task, Volume
from skep.domain.rows.operations import Operation, OperationKind, OperationPhase
from skep.domain.rows.stacks import Stack, StackRevision
from skep.domain.rows.states import TaskState
from skep.domain.rows.users import AuditEntry
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.tables import Tables
from tests.sim.cluster.cluster import SimCluster
from tests.sim.hostile.deployer import USER
from tests.sim.operations.starters import get_starter, list_kinds


def _is_completed(kind: OperationKind, row: Operation) -> bool:
    has_worked = row.rebalance is None or row.rebalance.moved > 0
    return row.kind is kind and row.phase is OperationPhase.COMPLETED and has_worked


def _has_canary(phase: CanaryPhase, row: Service) -> bool:
    canary = row.update.canary if row.update else None
    return canary is not None and canary.phase is phase


def _is_running(row: Task) -> bool:
    return row.status.state is TaskState.RUNNING


FEATURES: dict[str, tuple[type, Callable[[Any], object]]] = {
    "service rollback": (Service, lambda row: row.is_rolled_back),
    "stack release": (Stack, lambda row: row.complete_revision if row.complete_revision > 1 else 0),
    "stack rollback": (StackRevision, lambda row: row.restores),
    "canary promotion": (Service, partial(_has_canary, CanaryPhase.PROMOTED)),
    "canary abort": (Service, partial(_has_canary, CanaryPhase.ABORTED)),
    "blue-green switch": (Service, partial(_has_canary, CanaryPhase.SWITCHED)),
    "autoscaling": (Service, lambda row: row.autoscale and row.autoscale.decisions),
    "sleep": (Service, lambda row: row.is_sleeping),
    "job": (Task, lambda row: row.run and row.status.state is TaskState.COMPLETE),
    "scheduled run": (Service, lambda row: row.latest_run and row.latest_run.planned_at_ns),
    "budget wait": (Service, lambda row: bool(row.budget_wait)),
    "member leader": (Task, lambda row: bool(row.leader_at_ns)),
    "group member": (Task, lambda row: _is_running(row) and bool(row.owner_task_ids)),
    "device": (Task, lambda row: _is_running(row) and bool(row.devices)),
    "affinity": (Service, lambda row: row.spec.task.placement.affinity and row.task_revision),
    "secret": (Secret, lambda _: True),
    "volume": (Volume, lambda _: True),
    "lost volume": (Volume, lambda row: bool(row.ledger.losses)),
    "preview": (Stack, lambda row: row.preview is not None),
    "deploy by a user": (StackRevision, lambda row: row.owner.endswith(USER.id)),
    "denied request": (AuditEntry, lambda row: bool(row.denial_reason)),
    "image update": (StackRevision, lambda row: IMAGE_UPDATE in row.author),
    "image copy": (CachedImage, lambda _: True),
    "deploy from Git": (StackRevision, lambda row: GIT_DEPLOY in row.author),
    "notification": (Notification, lambda row: not row.pending),
    "drain": (Node, lambda row: row.availability is Availability.DRAIN),
    "node loss": (Node, lambda row: row.state is NodeState.DOWN),
    **{
        kind.value: (Operation, partial(_is_completed, kind))
        for kind in list_kinds()
        if not get_starter(kind).replaces_cluster
    },
}
"""For each feature, a kind of row and a value. It counts when it changes to something true."""
RETAINED_LOG = "retained log"
"""A feature that leaves no trace in the database, and that its workload counts."""


def track_features(cluster: SimCluster) -> None:
    """Count the features in the trace of the cluster's world."""
    counts = cluster.world.trace.features
    counts.update(dict.fromkeys((*FEATURES, RETAINED_LOG), 0))

    def observe(changes: Sequence[Change], _: Tables) -> None:
        for change in (change for change in changes if change.action is not WatchAction.REMOVE):
            for name, (kind, read) in FEATURES.items():
                if isinstance(change.row, kind) and (value := read(change.row)):
                    counts[name] += change.old is None or read(change.old) != value

    cluster.checker.observers.append(observe)
