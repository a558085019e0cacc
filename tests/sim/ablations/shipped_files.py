"""Ablations of the comparison and the rollback of a project's files."""

from __future__ import annotations

import pytest

from skep.domain import three_way
from skep.manager.orchestration.dispatcher.core.dependencies import Dependencies
from skep.manager.orchestration.services import shipments
from skep.manager.workloads.mounts.core import file_reports
from skep.worker.volumes.shipper import Shipper
from tests.sim.ablations.ablation import Ablation


def _ablate(owner: object, name: str, result: object, *words: str) -> Ablation:
    def remove(patch: pytest.MonkeyPatch) -> None:
        patch.setattr(owner, name, lambda *_, **__: result)

    return Ablation(remove, "shipped-files", range(1), words)


SHIPPED_FILES = {
    "untracked files belong to the application": _ablate(
        three_way._Comparison, "_follows_table", True, "deleted an untracked file"
    ),
    "a conflict stops a deploy": _ablate(
        file_reports.Report, "describe_stop", "", "the application had changed"
    ),
    "files that were not compared are not presumed unchanged": _ablate(
        file_reports, "_explain_unknown", "", "could not be reached"
    ),
    "a stack's rollback restores its files": _ablate(
        shipments, "restore", None, "migration's files"
    ),
    "a service's rollback restores its files": _ablate(
        shipments, "ship_changes", None, "files are rolled back", "writes its files"
    ),
    "running tasks are told of a rollback's files": _ablate(
        Dependencies, "shipments", (), "files are rolled back"
    ),
    "a rollback's files are written without a new task": _ablate(
        Shipper, "check_running", None, "files are rolled back"
    ),
}
