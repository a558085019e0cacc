"""What reverted managers leave alone, and what resuming the cluster does to the data of nodes."""

from __future__ import annotations

import pytest

from skep.api import codec
from skep.domain import ingress
from skep.domain.base import NodeId, TaskId, VolumeId, replace
from skep.domain.messages.session import AssignmentSet
from skep.domain.principal import CLUSTER_PRINCIPAL
from skep.domain.release_digest import release_digest
from skep.domain.rows.backups import BackupSeries
from skep.domain.rows.nodes import Node, RemovedVolume
from skep.domain.rows.objects import Object, Revision, Service, Task, Volume, revision_id
from skep.domain.rows.positions import HeldTask, NewerState, StatePosition
from skep.domain.spec.service import DOCKER, Placement
from skep.errors import CallError
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.backups.core.settings import get_settings
from skep.manager.operations.backups.maintenance import why_cleanup_waits
from skep.manager.operations.recovery.core.progress import resume_cluster
from skep.manager.orchestration.dispatcher.core.assignments import SentAssignments
from skep.manager.orchestration.dispatcher.core.dependencies import Dependencies
from skep.manager.orchestration.endpoints.core.routers import Routers
from skep.manager.workloads.images.core.peers import may_read_pulled
from skep.manager.workloads.images.core.registry import may_read
from skep.manager.workloads.resources.core.find import find
from tests.unit.manager.build import node, task
from tests.unit.manager.operations.recovery.lost_cluster import RESUME, SERIES, VOLUME, WEB, save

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
        task_revision=1,
        spec=WEB.spec,
        principal=CLUSTER_PRINCIPAL,
    )
    view = save(node(), target, WEB, revision, VOLUME).tables
    with pytest.raises(CallError, match="would use data on n2, instead of the copy on n1"):
        resume_cluster(Transaction(view, 1), RESUME, str)
    tx = Transaction(view, 1)
    assert resume_cluster(tx, replace(RESUME, force=True), str).nodes == ("n2",)
    assert [place.node_id for place in find(tx, Volume, "data").ledger.usable] == ["n2"]
    assert [copy.node_id for copy in find(tx, Volume, "data").ledger.old_copies] == ["n1"]
    assert not find(tx, Node, "n2").removed_volumes
    assert get_settings(tx).restored_at_ns == tx.now_ns, "later backups would be deleted"


def test_resuming_names_a_late_node_if_its_slot_has_continued_elsewhere() -> None:
    current = replace(task(), service_id=WEB.id, service_name="web", node_id=NodeId("n1"))
    state = replace(STATE, tasks=(replace(HELD, created_at_ns=1 << 62),))
    view = save(node(), node("n2", newer_state=state), WEB, VOLUME, current).tables
    with pytest.raises(CallError, match="node n2 has another copy of volume data"):
        resume_cluster(Transaction(view, 1), RESUME, str)


def with_revision(**task_fields: object) -> tuple[Service, Revision]:
    spec = replace(WEB.spec, task=replace(WEB.spec.task, **task_fields))
    revision = Revision(
        id=revision_id(WEB.id, 1),
        service_id=WEB.id,
        number=1,
        task_revision=1,
        spec=spec,
        principal=CLUSTER_PRINCIPAL,
    )
    return replace(WEB, spec=spec), revision


def resume_with_claim(*rows: Object, **held: object) -> tuple[Transaction, str]:
    """Resume by force while n2 claims a live task, and return the state and the effects."""
    state = replace(STATE, tasks=(replace(HELD, is_live=True, **held),))
    tx = Transaction(save(node(), node("n2", newer_state=state), *rows).tables, 1)
    return tx, str(resume_cluster(tx, replace(RESUME, force=True), str).problems)


@pytest.mark.parametrize("slot", [1, 9])
def test_a_claim_gets_no_volume_on_a_node_that_may_not_run_the_service(slot: int) -> None:
    rows = with_revision(placement=Placement(constraints=("node.labels.trusted == yes",)))
    tx, effects = resume_with_claim(*rows, VOLUME, slot=slot, volumes=(("/other", "a" * 64),))
    assert list(tx.all(Volume)) == [VOLUME]
    assert f"web.{slot} would not use the data that n2 reports" in effects
    assert "skep volume recover" not in effects


@pytest.mark.parametrize("repository", ["skep.internal/bank/web", "example.org/web"])
def test_a_claimed_task_is_awaited_without_its_spec_or_image(repository: str) -> None:
    digest = "sha256:" + "1" * 64
    run = replace(WEB.spec.task.run, image=f"{repository}@{digest}", command=("canary",))
    tx, _ = resume_with_claim(*with_revision(run=run, engine=DOCKER))

    def list_received() -> tuple[bool, bool]:
        frames: list[AssignmentSet] = SentAssignments().update(
            tx.tasks_of_node("n2"), Dependencies(tx)
        )
        assert [item.task.id for item in frames[0].assignments] == [HELD.id]
        has_image = may_read(tx, "n2", digest) or may_read_pulled(tx, "n2", repository, digest, "")
        return b"canary" in codec.encode(frames[0]), has_image

    assert list_received() == (False, False)
    tx.update(replace(find(tx, Task, HELD.id), is_reported=False))
    assert list_received() == (True, True)


def test_a_claimed_router_gets_no_certificates(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ingress, "is_router", lambda _: True)
    (tx, _), routers = resume_with_claim(*with_revision()), Routers()
    routers.reset(tx)
    assert routers.files_for(NodeId("n2")) is None
    tx.update(replace(find(tx, Task, HELD.id), is_reported=False))
    routers.reset(tx)
    assert routers.files_for(NodeId("n2")) is not None
