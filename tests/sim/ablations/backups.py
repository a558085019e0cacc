"""Ablations of scheduled backups."""

from __future__ import annotations

import pytest

from skep.manager.operations.backups import capture
from skep.manager.operations.backups.core import catalog, dumps, runs, steps
from tests.sim.ablations.ablation import Ablation


def _save_without_waiting(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(capture.VolumeCapture, "_check_stopped", lambda *_: None)


def _forget_pending_hooks(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(steps, "set_pending_hooks", lambda *_: None)


def _dump_whole_volumes(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(dumps, "get_path", lambda mount: "")


def _trust_every_backup(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(runs, "assess", lambda tx, backup: backup)


def _count_every_backup(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(catalog, "select_protected", lambda backups, policy: set())


BACKUPS = {
    "requested backups displace no others": Ablation(
        _count_every_backup, "displaced-backups", range(1), ("displaced an admin's",)
    ),
    "a dump stands for one mount": Ablation(
        _dump_whole_volumes, "shrinking-backups", range(1), ("omits files",)
    ),
    "a shrunken backup pins the last good one": Ablation(
        _trust_every_backup, "shrinking-backups", range(1), ("deleted the last good backup",)
    ),
    "backups wait for tasks to exit": Ablation(
        _save_without_waiting, "interrupted-backups", range(1), ("while a task runs",)
    ),
    "pending backup hooks are stored": Ablation(
        _forget_pending_hooks, "interrupted-backups", range(1), ("was skipped",)
    ),
}
