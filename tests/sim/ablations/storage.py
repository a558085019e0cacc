"""Ablations of the safeguards for configs, secrets, registry credentials and volumes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from skep.domain.base import replace
from skep.domain.messages.session import AssignmentSet, FileDependency, FileKind
from skep.domain.rows.objects import Config
from skep.domain.spec.service import TaskSpec
from skep.manager.database.raft.core.encryption import NONCE_BYTES, TAG_BYTES, Cipher
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration import ledger
from skep.manager.orchestration.dispatcher.core import assignments
from skep.manager.orchestration.dispatcher.core.assignments import TaskDependencies
from skep.manager.orchestration.dispatcher.core.dependencies import Dependencies
from skep.manager.orchestration.scheduler.core import filters
from skep.manager.orchestration.scheduler.core.volumes import VolumeLocations
from skep.manager.orchestration.storage.core import pool
from skep.manager.workloads.mounts.core.project_layout import Layout
from skep.manager.workloads.nodes.core import nodes
from skep.manager.workloads.resources.core import checks, files, volumes
from skep.manager.workloads.stacks.core import removal
from skep.worker.agent import engine_calls
from skep.worker.agent.actor import AgentActor
from skep.worker.core.events import AgentEffect, UpdateDependencies
from skep.worker.engine.dependencies import Dependencies as WorkerDependencies
from skep.worker.engine.dependencies import SecretStore
from skep.worker.volumes.runner import VolumeRemovals


def mutate_configs(patch: pytest.MonkeyPatch) -> None:
    """Overwrite a stack's config in place when its file has changed."""

    def overwrite(tx: Transaction, kind: type[Any], request: Any) -> Any:
        family = (request.stack, request.spec.name)
        for row in tx.all(kind):
            if (row.stack, row.family) == family:
                changed = replace(row, spec=replace(row.spec, data=request.spec.data))
                tx.update(changed)
                return changed
        return None

    patch.setattr(files, "_reuse_identical", overwrite)


def serve_latest_config(patch: pytest.MonkeyPatch) -> None:
    """Give a task the latest config with a name instead of the one in its spec."""
    file: Callable[[Dependencies, FileKind, str], FileDependency | None] = Dependencies.file

    def latest(self: Dependencies, kind: FileKind, id_: str) -> FileDependency | None:
        dependency, rows = file(self, kind, id_), self.view.all(Config)
        versions = [
            row for row in rows if dependency and row.stack and row.family in dependency.name
        ]
        if dependency is None or not versions:
            return dependency
        return replace(dependency, data=max(versions, key=lambda row: row.created_at_ns).spec.data)

    patch.setattr(Dependencies, "file", latest)


def send_all_files(patch: pytest.MonkeyPatch) -> None:
    """Send every node the files that tasks on any node use."""
    needs_of: Callable[[TaskSpec, str], TaskDependencies] = assignments.task_dependencies
    seen: dict[tuple[str, FileKind], None] = {}

    def all_seen(spec: TaskSpec, stack: str) -> TaskDependencies:
        needs = needs_of(spec, stack)
        seen.update(dict.fromkeys(needs.files))
        return TaskDependencies(tuple(seen), needs.servers, needs.stack)

    patch.setattr(assignments, "task_dependencies", all_seen)


def retain_files(patch: pytest.MonkeyPatch) -> None:
    """Make a worker retain every object that it has received."""
    update: Callable[[WorkerDependencies, AssignmentSet], None] = WorkerDependencies.update

    def add(self: WorkerDependencies, change: AssignmentSet) -> None:
        update(self, replace(change, files_removed=()))

    patch.setattr(WorkerDependencies, "update", add)


def persist_files(patch: pytest.MonkeyPatch) -> None:
    """Make a worker write objects to disk, to keep them across restarts."""
    execute: Callable[[AgentActor, AgentEffect], None] = AgentActor._execute_one

    def execute_and_persist(self: AgentActor, effect: AgentEffect) -> None:
        execute(self, effect)
        if isinstance(effect, UpdateDependencies):
            data = b"".join(file.data for file in effect.change.files)
            self.env.disk.open("written").append(data)

    patch.setattr(AgentActor, "_execute_one", execute_and_persist)


def quote_secrets(patch: pytest.MonkeyPatch) -> None:
    """Report the text of engines and checks as it is."""
    patch.setattr(engine_calls, "_remove_secrets", lambda event, _: event)


def retain_variables(patch: pytest.MonkeyPatch) -> None:
    """Keep the secrets of a task's variables after it has exited."""
    patch.setattr(SecretStore, "remove", lambda *_: None)


def encrypted(patch: pytest.MonkeyPatch) -> None:
    """Write journals and snapshots unencrypted."""
    tag = bytes(TAG_BYTES)
    patch.setattr(Cipher, "encrypt", lambda _self, data, nonce, _place: nonce + data + tag)
    patch.setattr(Cipher, "decrypt", lambda _, data, _place: data[NONCE_BYTES:-TAG_BYTES])


def pinned(patch: pytest.MonkeyPatch) -> None:
    """Schedule a slot on any node, regardless of where its volume is."""
    patch.setattr(VolumeLocations, "restrict", lambda self, demand: demand)


def shared(patch: pytest.MonkeyPatch) -> None:
    """Consider only a slot's own placement history, not other services that use the volume."""
    patch.setattr(VolumeLocations, "_places_to_follow", lambda *_: [])
    patch.setattr(VolumeLocations, "_group_pin", lambda *_: None)


def lost_content(patch: pytest.MonkeyPatch) -> None:
    """Start a slot with an empty volume if its volume was lost with its node."""
    patch.setattr(VolumeLocations, "_lost_place", lambda *_: None)


def removed_first(patch: pytest.MonkeyPatch) -> None:
    """Schedule a task on a node that still has a removed volume of the same name."""
    patch.setattr(filters, "_has_removed_volume", lambda *_: False)
    # In the scenario, the task would also wait for the report of the node, which missed a probe.
    patch.setattr(ledger, "await_report", lambda volume, *_: volume)


def removed_in_use(patch: pytest.MonkeyPatch) -> None:
    """Delete a removed volume's files while its last task is still running."""
    patch.setattr(VolumeRemovals, "_in_use_reason", lambda *_: "")


def skip_data_loss_check(patch: pytest.MonkeyPatch) -> None:
    """Remove a node even if it has the only copy of a volume."""
    patch.setattr(nodes, "check_data_loss", lambda *_, **__: None)


def remove_objects_in_use(patch: pytest.MonkeyPatch) -> None:
    """Remove configs, secrets and volumes even if they are in use."""
    for module in (files, volumes):
        patch.setattr(module, "find_removal_blocker", lambda *_: "")


def ignore_old_task_specs(patch: pytest.MonkeyPatch) -> None:
    """Protect only the objects that a service's current spec references."""
    patch.setattr(checks, "specs_needed", lambda view, service: [(service.spec, False)])


def keep_stack_files(patch: pytest.MonkeyPatch) -> None:
    """Keep a stack's configs and secrets when the stack is removed."""
    patch.setattr(removal, "remove_stack_files", lambda tx, stack: None)


def forget_project_roots(patch: pytest.MonkeyPatch) -> None:
    """Decide where relative mounts are stored without regard to earlier deploys."""
    patch.setattr(Layout, "_list_recorded_roots", lambda *_: ())


def skip_sync_check(patch: pytest.MonkeyPatch) -> None:
    """Replace a lost storage node even if the other replicas are out of sync."""
    patch.setattr(pool, "_are_in_sync", lambda *_: True)
