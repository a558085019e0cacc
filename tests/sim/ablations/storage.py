"""Safeguards of configs, secrets, logins and volumes; see `ablation.Ablation`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from skep.domain.base import replace
from skep.domain.messages.session import AssignmentSet, FileDependency, FileKind
from skep.domain.rows.objects import Config
from skep.domain.spec.service import TaskSpec
from skep.manager.control.core import nodes
from skep.manager.dispatcher.core import assignments
from skep.manager.dispatcher.core.assignments import TaskDependencies
from skep.manager.dispatcher.core.dependencies import Dependencies
from skep.manager.raft.core.encryption import NONCE_BYTES, TAG_BYTES, Cipher
from skep.manager.resources.core import checks, files, volumes
from skep.manager.scheduler.core import filters
from skep.manager.scheduler.core.volumes import VolumeLocations
from skep.manager.stacks.core import removal
from skep.manager.storage.core import pool
from skep.manager.store.core.transaction import Transaction
from skep.worker.adapters.removals import VolumeRemovals
from skep.worker.agent.actor import AgentActor
from skep.worker.core.events import AgentEffect, UpdateDependencies
from skep.worker.engine.dependencies import Dependencies as WorkerDependencies


def new_objects(patch: pytest.MonkeyPatch) -> None:
    """A stack's config gets new content when its file has changed."""

    def overwritten(tx: Transaction, kind: type[Any], request: Any) -> Any:
        family = (request.stack, request.spec.name)
        for row in tx.all(kind):
            if (row.stack, row.family) == family:
                changed = replace(row, spec=replace(row.spec, data=request.spec.data))
                tx.update(changed)
                return changed
        return None

    patch.setattr(files, "_reuse_identical", overwritten)


def very_objects(patch: pytest.MonkeyPatch) -> None:
    """A task gets the newest config of a name instead of the one in its spec."""
    file: Callable[[Dependencies, FileKind, str], FileDependency | None] = Dependencies.file

    def newest(self: Dependencies, kind: FileKind, id_: str) -> FileDependency | None:
        given, rows = file(self, kind, id_), self.view.all(Config)
        same = [row for row in rows if given and row.stack and row.family in given.name]
        if given is None or not same:
            return given
        return replace(given, data=max(same, key=lambda row: row.created_at_ns).spec.data)

    patch.setattr(Dependencies, "file", newest)


def needed_alone(patch: pytest.MonkeyPatch) -> None:
    """A node gets what tasks of any node use."""
    needs_of: Callable[[TaskSpec, str], TaskDependencies] = assignments.task_dependencies
    seen: dict[tuple[str, FileKind], None] = {}

    def all_seen(spec: TaskSpec, stack: str) -> TaskDependencies:
        needs = needs_of(spec, stack)
        seen.update(dict.fromkeys(needs.files))
        return TaskDependencies(tuple(seen), needs.servers, needs.stack)

    patch.setattr(assignments, "task_dependencies", all_seen)


def taken_back(patch: pytest.MonkeyPatch) -> None:
    """A worker keeps all objects that it ever got."""
    update: Callable[[WorkerDependencies, AssignmentSet], None] = WorkerDependencies.update

    def add(self: WorkerDependencies, change: AssignmentSet) -> None:
        update(self, replace(change, files_removed=()))

    patch.setattr(WorkerDependencies, "update", add)


def in_memory(patch: pytest.MonkeyPatch) -> None:
    """A worker writes objects to its disk, to have them after a restart."""
    execute: Callable[[AgentActor, AgentEffect], None] = AgentActor._execute_one

    def written(self: AgentActor, effect: AgentEffect) -> None:
        execute(self, effect)
        if isinstance(effect, UpdateDependencies):
            data = b"".join(file.data for file in effect.change.files)
            self.env.disk.open("written").append(data)

    patch.setattr(AgentActor, "_execute_one", written)


def encrypted(patch: pytest.MonkeyPatch) -> None:
    """Managers write journals and snapshots without encryption."""
    rest = bytes(TAG_BYTES)
    patch.setattr(Cipher, "encrypt", lambda _self, data, nonce, _place: nonce + data + rest)
    patch.setattr(Cipher, "decrypt", lambda _, data, _place: data[NONCE_BYTES:-TAG_BYTES])


def pinned(patch: pytest.MonkeyPatch) -> None:
    """A slot goes to any node, wherever its volume is."""
    patch.setattr(VolumeLocations, "restrict", lambda self, demand: demand)


def shared(patch: pytest.MonkeyPatch) -> None:
    """Only a slot's own past counts, not other services that have the volume."""
    patch.setattr(VolumeLocations, "_places_to_follow", lambda *_: [])
    patch.setattr(VolumeLocations, "_group_pin", lambda *_: None)


def lost_content(patch: pytest.MonkeyPatch) -> None:
    """A slot whose volume has gone with its node begins with an empty one."""
    patch.setattr(VolumeLocations, "_lost_place", lambda *_: None)


def removed_first(patch: pytest.MonkeyPatch) -> None:
    """A task with a volume comes to a node that still has files of a removed one of that name."""
    patch.setattr(filters, "_has_removed_volume", lambda *_: False)


def removed_in_use(patch: pytest.MonkeyPatch) -> None:
    """A removed volume's files are deleted while its last task runs."""
    patch.setattr(VolumeRemovals, "_in_use_reason", lambda *_: "")


def removed_by_mistake(patch: pytest.MonkeyPatch) -> None:
    """A node is removed although it has the only content of volumes."""
    patch.setattr(nodes, "check_data_loss", lambda *_, **__: None)


def kept_in_use(patch: pytest.MonkeyPatch) -> None:
    """Configs, secrets and volumes are removed although they are in use."""
    for module in (files, volumes):
        patch.setattr(module, "find_removal_blocker", lambda *_: "")


def kept_for_tasks(patch: pytest.MonkeyPatch) -> None:
    """Only a service's present spec protects the objects that it names."""
    patch.setattr(checks, "specs_needed", lambda view, service: [(service.spec, False)])


def whole_stacks(patch: pytest.MonkeyPatch) -> None:
    """A stack's configs and secrets stay when it is removed."""
    patch.setattr(removal, "remove_stack_files", lambda tx, stack: None)


def whole_copies(patch: pytest.MonkeyPatch) -> None:
    """A lost node that stores is replaced, whatever the other copies lack."""
    patch.setattr(pool, "_are_in_sync", lambda *_: True)
