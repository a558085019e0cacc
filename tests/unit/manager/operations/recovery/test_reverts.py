"""What reverted managers leave alone, and what resuming the cluster does to the data of nodes."""

from __future__ import annotations

import pytest

from skep.domain.base import NodeId, TaskId, VolumeId, replace
from skep.domain.principal import CLUSTER_PRINCIPAL
from skep.domain.release_digest import release_digest
from skep.domain.rows.backups import BackupSeries
from skep.domain.rows.nodes import Node, RemovedVolume
from skep.domain.rows.objects import Revision, Volume, revision_id
from skep.domain.rows.positions import HeldTask, NewerState, StatePosition
from skep.errors import CallError
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.backups.core.settings import get_settings
from skep.manager.operations.backups.maintenance import why_cleanup_waits
from skep.manager.operations.recovery.core.api import resume_cluster
from skep.manager.workloads.resources.core.find import find
from tests.unit.manager.build import node, task
from tests.unit.manager.operations.recovery.test_recovery import RESUME, SERIES, VOLUME, WEB, save

HELD = HeldTask(id=TaskId("t"), service_name="web", slot=1, release=release_digest(WEB.spec))
STATE = NewerState(position=StatePosition(epoch_id="lost"), tasks=(HELD,))


@pytest.mark.parametrize(("name", "is_waiting"), [("n1", True), ("n2", False)])
def test_backups_that_the_catalog_may_have_lost_are_not_deleted(
    name: str, is_waiting: bool
) -> None:
    view = save(node(name, newer_state=STATE), VOLUME, SERIES, BackupSeries(id="cluster")).tables
    assert bool(why_cleanup_waits(view, SERIES.id)) is is_waiting
    assert why_cleanup_waits(view, "cluster")


def test_resuming_follows_a_move_that_the_managers_have_lost() -> None:
    pending = (RemovedVolume(id=VolumeId("earlier"), name="data", principal=CLUSTER_PRINCIPAL),)
    target = node("n2", newer_state=STATE, removed_volumes=pending)
    revision = Revision(
        id=revision_id(WEB.id, 1),
        service_id=WEB.id,
        number=1,
        spec=WEB.spec,
        principal=CLUSTER_PRINCIPAL,
    )
    view = save(node(), target, WEB, revision, VOLUME).tables
    with pytest.raises(CallError, match="would use data on n2, instead of the copy on n1"):
        resume_cluster(Transaction(view, 1), RESUME, str)
    tx = Transaction(view, 1)
    assert resume_cluster(tx, replace(RESUME, force=True), str).nodes == ("n2",)
    assert [place.node_id for place in find(tx, Volume, "data").locations] == ["n2"]
    assert not find(tx, Node, "n2").removed_volumes
    assert get_settings(tx).restored_at_ns == tx.now_ns, "later backups would be deleted"


def test_resuming_names_a_late_node_if_its_slot_has_continued_elsewhere() -> None:
    current = replace(task(), service_id=WEB.id, service_name="web", node_id=NodeId("n1"))
    state = replace(STATE, tasks=(replace(HELD, created_at_ns=1 << 62),))
    view = save(node(), node("n2", newer_state=state), WEB, VOLUME, current).tables
    with pytest.raises(CallError, match="node n2 has another copy of volume data"):
        resume_cluster(Transaction(view, 1), RESUME, str)
