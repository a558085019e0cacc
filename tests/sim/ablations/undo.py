"""Ablations of the records from which rollbacks derive their targets."""

from __future__ import annotations

import pytest

from skep.domain import reverts, undo
from skep.domain.rows.objects import Service
from skep.manager.workloads.resources.core.stack_revisions import Lineage
from skep.manager.workloads.stacks.core import provenance
from tests.sim.ablations.ablation import Ablation

# The checker of stack rollbacks may notice the wrong target first.
_RELEASED = ("was never released", "did not restore")
_UNDONE = ("of a later step",)


def _forget_released_versions(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(provenance, "find_lineage", lambda *_: Lineage())


def _restore_any_revision(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Service, "released_revision", property(lambda service: service.revision))


def _restore_whole_stack(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(undo, "revert_stack", lambda before, *_: (before, {}))


def _restore_whole_service(patch: pytest.MonkeyPatch) -> None:
    for module in (reverts, undo):
        patch.setattr(module, "revert_service", lambda before, *_: before)


UNDO = {
    "a stack rolls back to released versions": Ablation(
        _forget_released_versions, "undecided", range(3, 20), _RELEASED
    ),
    "a service rolls back to a released version": Ablation(
        _restore_any_revision, "undecided", range(20), _RELEASED
    ),
    "undoing a deploy keeps later deploys": Ablation(
        _restore_whole_stack, "undecided", range(20), _UNDONE
    ),
    "undoing a deploy keeps later changes to its services": Ablation(
        _restore_whole_service, "undecided", range(20), (*_UNDONE, *_RELEASED)
    ),
}
