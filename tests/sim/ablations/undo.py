"""Ablations of the rules for overlapping releases and their rollbacks."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import replace
from skep.domain.rows.objects import Revision, Service
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.stacks.core.releases import opening, rollback
from tests.sim.ablations.ablation import Ablation


def _restore_any_revision(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Service, "released_revision", property(lambda service: service.revision))


def _leave_in_earlier_release(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(opening, "_detach", lambda *_: None)


def _join_silently(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(opening.DeployOpening, "_touches", lambda *_: True)
    patch.setattr(opening.DeployOpening, "_warn", lambda *_: ())


def _merge_labels(patch: pytest.MonkeyPatch) -> None:
    restore = rollback._restore

    def merge(tx: Transaction, service: Service, target: Revision, *rest: Any) -> bool:
        spec = replace(target.spec, labels=service.spec.labels)
        return restore(tx, service, replace(target, spec=spec), *rest)

    patch.setattr(rollback, "_restore", merge)


UNDO = {
    "a rollback restores a released version": Ablation(
        _restore_any_revision, "undecided", range(20), ("was never released", "did not restore")
    ),
    "a rollback restores whole specs": Ablation(
        _merge_labels,
        "undecided",
        range(20),
        ("is not that of revision", "that never ran", "did not restore"),
    ),
    "a hotfix is not undone with another release": Ablation(
        _join_silently, "undecided", range(12, 40), ("of a later step",)
    ),
    "a service belongs to at most one open release": Ablation(
        _leave_in_earlier_release, "undecided", range(20), ("open releases",)
    ),
}
