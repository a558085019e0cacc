"""Reports the copies on a node's disk in traces."""

from __future__ import annotations

from typing import Any

from skep.domain.base import NodeId
from skep.domain.rows.copies import CopyReport, LocalCopy
from skep.domain.rows.objects import Volume
from skep.domain.spec.service import DOCKER
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.volumes.copies import read_report, record_comparison
from tests.trace.support.stage import Stage


def copy(id_: str = "x", name: str = "data", **changes: Any) -> LocalCopy:
    """Return a copy in the Docker engine."""
    return LocalCopy(name=name, engine=DOCKER, id=id_, **changes)


def report(stage: Stage, *copies: LocalCopy, node: str = "n1", is_new: bool = True) -> None:
    """Record a node's complete report, as the dispatcher does."""
    disk = read_report(NodeId(node), CopyReport(engine=DOCKER, copies=copies))

    def write(tx: Transaction) -> None:
        for row in tx.all(Volume):
            record_comparison(tx, disk, row.name, is_new_report=is_new)

    stage.store.commit(write)


def volume(stage: Stage, name: str = "data") -> Volume:
    """Return a volume's row."""
    row: Volume | None = stage.store.tables.named(Volume, name)
    assert row is not None, name
    return row


DIVERGED = copy(directory="/new/data", live_directory="/old/data")
