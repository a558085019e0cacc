"""Ablations of the safeguards that ensure a single writer and keep data with its slot."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from skep.domain import fencing
from skep.domain.filesystems import Filesystem
from skep.domain.storage import StorageKind
from skep.manager.api.control.core import services, stacks
from skep.manager.operations.recovery.core import reverts
from skep.manager.orchestration import ledger
from skep.manager.orchestration.dispatcher.core import dependencies
from skep.manager.orchestration.orchestrator import actor as orchestrator
from skep.manager.orchestration.orchestrator.core import desired_slots, snapshot
from skep.manager.orchestration.orchestrator.core.snapshot import Snapshot
from skep.manager.orchestration.scheduler.core import storage as placement
from skep.manager.orchestration.scheduler.core import volumes
from skep.manager.orchestration.volumes import copies, writers
from skep.manager.workloads.mounts.core import plan
from skep.manager.workloads.nodes.core import nodes
from skep.manager.workloads.stacks.core.handover import plan as handover_plan
from skep.manager.workloads.stacks.core.handover import storage as renames
from skep.worker.core import agent, start_blockers
from skep.worker.storage.core import copies as copy_rules
from skep.worker.volumes.tracker import CopyTracker, StrayTasks
from tests.sim.ablations.ablation import Ablation
from tests.sim.checkers.data import EMPTY_STORAGE, LAST_COPY, SECOND_WRITER
from tests.sim.scenarios.outside import State, survive_event
from tests.sim.scenarios.replacements import replace_safely

Removal = Callable[[pytest.MonkeyPatch], None]


def _stub(owner: object, name: str, result: object) -> Removal:
    """Return an ablation in which a function does nothing but return `result`."""
    return lambda patch: patch.setattr(owner, name, lambda *_, **__: result)


def _during_replacement(way: str, violation: str, remove: Removal) -> Ablation:
    return Ablation(remove, partial(replace_safely, way=way), range(3), (violation,))


def _after_event(event: str, state: State, violation: str, remove: Removal) -> Ablation:
    scenario = partial(survive_event, event=event, state=state)
    return Ablation(remove, scenario, range(3), (violation,))


def _start_abandoned_heirs(patch: pytest.MonkeyPatch) -> None:
    _stub(renames, "remove_abandoned_heirs", None)(patch)
    patch.setattr(writers, "_find_own_target", lambda _view, service, _targets: service.spec)


def _ignore_read_paths(patch: pytest.MonkeyPatch) -> None:
    for module in (dependencies, copies):
        patch.setattr(module, "list_read_paths", lambda _: [])


def _overlap_unless_fenced(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Snapshot, "_always_forbids_overlap", Snapshot.is_exclusive)


def _limit_waiting(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Snapshot, "must_await_exit", Snapshot.is_exclusive)


def _ignore_removed_writers(patch: pytest.MonkeyPatch) -> None:
    """Disable both checks that cover a removed container: the agent's state and the kernel's."""

    async def find_nothing(*_: object) -> str:
        return ""

    patch.setattr(start_blockers, "_removed_writer", lambda *_: "")
    patch.setattr(StrayTasks, "find_before_start", find_nothing)


def _skip_default_fencing(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(stacks, "with_default_fencing", lambda spec, _: spec)


def _discard_anonymous_volumes(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(placement, "may_retain_anonymous_volumes", lambda _: False)
    patch.setattr(orchestrator, "may_have_unrecorded_storage", lambda *_: False)


def _start_before_recording(patch: pytest.MonkeyPatch) -> None:
    start_blocker = start_blockers.start_blocker

    def ignore_volumes(*args: Any, **kwargs: Any) -> str:
        reason = start_blocker(*args, **kwargs)
        return "" if "anonymous volumes" in reason else reason

    patch.setattr(agent, "start_blocker", ignore_volumes)


def _move_bind_mounts(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(placement, "_affects_placement", lambda at, *_: at.kind is not StorageKind.BIND)


def _spread_readers(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(placement.StorageReader, "_is_common", lambda *_: False)
    patch.setattr(placement, "colocated_with", lambda *_: [])


def _keep_any_slot(patch: pytest.MonkeyPatch) -> None:
    choose = desired_slots._slots_to_keep

    def ignore_data(state: Snapshot, *args: Any) -> frozenset[int]:
        return choose(replace(state, is_pinned=lambda _: False), *args)

    patch.setattr(desired_slots, "_slots_to_keep", ignore_data)


def _inherit_nothing(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(renames, "_inherit_volumes", lambda *_, **__: None)
    # The deploy would otherwise stop, because it notices the new storage.
    patch.setattr(plan, "require_confirmation", lambda *_: None)


def _continue_on_shared_volumes(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ledger, "await_data", lambda volume: volume)


DATA = {
    "a writer stops before it moves": _during_replacement(
        "drain of a stuck writer", SECOND_WRITER, _overlap_unless_fenced
    ),
    "an explicit stop-first applies to drains": _during_replacement(
        "drain", "its stop-first slot", _overlap_unless_fenced
    ),
    "no time limit on waiting for a writer": _during_replacement(
        "drain of a stuck writer", SECOND_WRITER, _limit_waiting
    ),
    "a single replica waits for slots that were scaled away": _during_replacement(
        "scaling while replicas stop", SECOND_WRITER, _stub(snapshot, "is_single_replica", False)
    ),
    "a single writer is not scaled up": _during_replacement(
        "scaling up a single writer", SECOND_WRITER, _stub(services, "check_writers", None)
    ),
    "new storage needs a confirmation": _during_replacement(
        "mistyped source", EMPTY_STORAGE, _stub(plan, "require_confirmation", None)
    ),
    "default fencing": _during_replacement("node loss", SECOND_WRITER, _skip_default_fencing),
    "default fencing of network mounts": _during_replacement(
        "node loss", SECOND_WRITER, _stub(fencing, "_may_be_shared", False)
    ),
    "a node with a fenced task cannot be removed": _during_replacement(
        "node removal", "alongside", _stub(nodes, "spec_of", None)
    ),
    "a renamed service waits for the old one": _during_replacement(
        "rename", SECOND_WRITER, _stub(snapshot, "list_revision_writers", [])
    ),
    "a renamed service inherits the data": _during_replacement(
        "rename", EMPTY_STORAGE, _inherit_nothing
    ),
    "a rename without pruning is rejected": _during_replacement(
        "rename without pruning", SECOND_WRITER, _stub(renames, "apply_renames", {})
    ),
    "a second rename is rejected": _during_replacement(
        "second rename during the first",
        "a second rename was accepted",
        _stub(handover_plan, "reject_chains", None),
    ),
    "the successor of an undone rename does not start": _during_replacement(
        "undone rename", SECOND_WRITER, _start_abandoned_heirs
    ),
    "a new service waits for a removed writer": _during_replacement(
        "creation after a removal", SECOND_WRITER, _stub(writers, "_is_changing", False)
    ),
    "a worker waits for a removed writer": _during_replacement(
        "creation after a removal on a lost node", SECOND_WRITER, _ignore_removed_writers
    ),
    "anonymous volumes are retained": _during_replacement(
        "update", EMPTY_STORAGE, _discard_anonymous_volumes
    ),
    "anonymous volumes are recorded before the start": Ablation(
        _start_before_recording, "unrecorded-volume", range(3), (EMPTY_STORAGE,)
    ),
    "bind mounts pin their tasks": _during_replacement("update", EMPTY_STORAGE, _move_bind_mounts),
    "a network mount moves only to nodes that have it": _during_replacement(
        "drain with few network mounts",
        EMPTY_STORAGE,
        _stub(volumes, "filesystem_of", Filesystem.NETWORK),
    ),
    "readers run where the files are": Ablation(
        _spread_readers, "common-files", range(3), (EMPTY_STORAGE,)
    ),
    "a stack is placed as a whole": Ablation(
        _stub(placement, "colocated_with", []), "common-files", range(3), ("both readers run",)
    ),
    "a scale-down keeps the slot with the data": _during_replacement(
        "scale up and down", EMPTY_STORAGE, _keep_any_slot
    ),
    "anonymous volumes outlive their containers": Ablation(
        _discard_anonymous_volumes,
        partial(replace_safely, way="scale down and up"),
        # With most seeds, the replacement starts empty but the old volume is not deleted.
        (0,),
        (LAST_COPY,),
    ),
    "a reader waits for the disk that another service writes to": Ablation(
        _ignore_read_paths, "late-reader", range(1), (EMPTY_STORAGE,)
    ),
    "a copy of a whole machine is not stale": _after_event(
        "boot from a copy of the disk",
        State.RUNNING,
        "all databases run",
        _stub(copy_rules, "_is_copied_machine", False),
    ),
    "a node tells reverted managers which tasks last wrote to its copies": _after_event(
        "reverted managers",
        State.SCALED_TO_ZERO,
        EMPTY_STORAGE,
        _stub(CopyTracker, "list_last_writers", []),
    ),
    "a task waits for a writer that reverted managers did not know": _after_event(
        "reverted managers",
        State.RUNNING,
        "alongside",
        lambda patch: patch.setattr(
            reverts, "_await_exit", lambda tx, claim: tx.create(claim.build_task())
        ),
    ),
    "local data is lost after a restore": _during_replacement(
        "cluster restore", EMPTY_STORAGE, _stub(ledger, "needs_data", False)
    ),
    "shared volumes wait after a restore": _during_replacement(
        "cluster restore", SECOND_WRITER, _continue_on_shared_volumes
    ),
}
