"""The rows of a lost cluster, and the steps that recover it."""

from __future__ import annotations

import itertools

from skep.domain.base import VolumeId, replace
from skep.domain.rows.backups import (
    Backup,
    BackupDestination,
    BackupEndpoint,
    BackupKind,
    BackupSeries,
    RepositoryLocation,
)
from skep.domain.rows.objects import Object, Volume
from skep.domain.rows.recovery import ContinueRecoveryRequest, Recovery, ResumeClusterRequest
from skep.domain.spec.service import RunSpec, TaskSpec
from skep.domain.spec.storage import Mount, MountKind
from skep.explain.operations import describe_wait
from skep.manager.database.store.core.command import Database
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations import transitions
from skep.manager.operations.core.claims import list_active
from skep.manager.operations.core.step import Step
from skep.manager.operations.recovery.core.database import OPERATION_ID
from skep.manager.orchestration.pause import inherit_labels
from tests.support.ledger import build_ledger, copy_on
from tests.unit.manager.build import node, service, service_spec

S3 = BackupDestination(id="s3", endpoint=BackupEndpoint(url="s3:https://old/bucket"))
LOCATION = RepositoryLocation(destination="s3", path="volumes/none/data")
PLACE = copy_on("n1", "web", 1)
VOLUME = Volume(id=VolumeId("v1"), name="data", ledger=build_ledger(PLACE))
SERIES = BackupSeries(id="e1", volume="data", volume_id="v1", service="web", slot=1)
BACKUP = Backup(
    id="b1",
    series_id="e1",
    kind=BackupKind.FILES,
    repository=LOCATION,
    snapshot_id="",
    taken_at_ns=1,
)
MOUNT = Mount(kind=MountKind.VOLUME, source="data", target="/data")
WEB = service(
    spec=replace(service_spec(), task=TaskSpec(run=RunSpec(command=("serve",), mounts=(MOUNT,))))
)
RETRY, RESUME = ContinueRecoveryRequest(request_id="r"), ResumeClusterRequest(request_id="r")
IDS = map(str, itertools.count())


def save(*rows: Object) -> Database:
    database = Database()
    for row in rows:
        database.tables.put(row)
    return database


def advance(tx: Transaction, *joining: str) -> None:
    for name in joining:
        tx.create(inherit_labels(tx, node(name)))
    for _ in range(4):
        for operation in list_active(tx):
            transitions.advance(Step(tx, operation.id, IDS.__next__))


def get_step(tx: Transaction) -> Step[Recovery]:
    return Step(tx, OPERATION_ID, IDS.__next__)


def describe(tx: Transaction) -> str:
    return describe_wait(get_step(tx).operation.waiting_for)
