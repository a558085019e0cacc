"""A change that would start a service without its data needs a confirmation, and no other does."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from skep.domain.base import SECOND_NS, NodeId, replace
from skep.domain.messages.control import RemoveRequest
from skep.domain.options.option import with_value
from skep.domain.spec.service import ServiceMode, ServiceSpec
from skep.domain.spec.storage import Mount, MountKind
from skep.errors import NEW_STORAGE, CallError
from skep.manager.api.control.core.lifecycle import stop_stack, take_down_stack
from skep.manager.workloads.nodes.core.nodes import delete_node
from skep.manager.workloads.resources.core.volumes import remove_volume
from tests.trace.support.copies import copy, report
from tests.trace.support.events import stage
from tests.trace.support.stacks import DATA, UNPULLABLE, db, deploy, request, run, shop
from tests.trace.support.stage import Stage
from tests.trace.support.storage import BIND, NFS, PER_SLOT, STORAGE, with_retained_volume

__all__ = ["stage"]

NEW = replace(DATA, source="new")
BACKED = replace(NEW, driver_options=(("device", "/srv/pg"), ("o", "bind"), ("type", "none")))


def asks(stage: Stage, *specs: ServiceSpec, **options: Any) -> bool:
    """Deploy, and return whether that needed a confirmation, which the plan must predict."""
    stack, stage.accepts_new_storage = shop(*specs), False
    if is_needed := stage.plan(stack, **options).has_new_storage:
        with pytest.raises(CallError, match="will start without") as caught:
            stage.deploy(stack, **options)
        assert NEW_STORAGE in caught.value.details
    stage.accepts_new_storage = is_needed
    stage.deploy(stack, **options)
    run(stage)
    return is_needed


def stop(stage: Stage) -> None:
    request(stage, stop_stack)
    run(stage)


def take_down(stage: Stage) -> None:
    request(stage, take_down_stack)
    run(stage)


def remove(stage: Stage) -> None:
    stage.remove_stack()
    run(stage)


def lose_node(stage: Stage) -> None:
    stage.store.commit(lambda tx: delete_node(tx, stage.node("n1"), "was removed"))
    stage.workers[NodeId("n1")].is_alive = False


@pytest.mark.parametrize("loss", [run, report, lose_node])
@pytest.mark.parametrize("state", [run, stop, take_down, remove])
def test_data_is_guarded_in_every_state(
    stage: Stage, state: Callable[[Stage], object], loss: Callable[[Stage], object]
) -> None:
    deploy(stage, db(1))
    report(stage, copy())
    state(stage)
    loss(stage)
    assert not stage.plan(shop(db(2))).data_notes
    assert asks(stage, db(1, mounts=(NEW,)))
    state(stage)
    assert not asks(stage, db(2, mounts=(NEW,)))


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        (DATA, [], True),
        (DATA, [Mount(kind=MountKind.TMPFS, target="/data")], True),
        (DATA, [replace(DATA, target="/date")], True),
        (DATA, [DATA, replace(NEW, target="/data/pg")], True),
        (BIND, [replace(BIND, source="/srv")], True),
        (STORAGE["shared"], [NEW], True),
        (NFS, [NEW], True),
        (PER_SLOT, [DATA], True),
        (DATA, [replace(DATA, target="/data/")], False),
        (DATA, [DATA, replace(NEW, target="/logs")], False),
        (DATA, [DATA, replace(BIND, target="/data/conf", is_read_only=True)], False),
        (replace(BIND, target="/app/pg"), [replace(BIND, source="/srv", target="/app")], False),
        (BIND, [BACKED], False),
        (BACKED, [BIND], False),
        (NFS, [replace(NFS, source="renamed")], False),
        (replace(DATA, is_read_only=True), [NEW], False),
        (replace(DATA, is_movable=True), [NEW], False),
        (replace(DATA, driver_options=(("device", "tmpfs"), ("type", "tmpfs"))), [NEW], False),
    ],
)
def test_only_other_files_at_a_path_need_it(
    stage: Stage, before: Mount, after: list[Mount], expected: bool
) -> None:
    deploy(stage, db(1, mounts=(before,)))
    assert asks(stage, db(1, mounts=tuple(after))) is expected


@pytest.mark.parametrize(
    "spec", [db(1), with_value(db(1, mounts=()), "task.scratch_volumes", True)]
)
def test_anonymous_volume_is_guarded(stage: Stage, spec: ServiceSpec) -> None:
    with_retained_volume(stage, 1)
    assert not stage.plan(shop(db(1, mounts=(replace(DATA, source="retained"),)))).data_notes
    assert not stage.plan(shop(db(1, "postgres", mounts=())), prune=True).data_notes
    assert asks(stage, spec)


@pytest.mark.parametrize("state", [run, take_down])
def test_renaming_a_service_with_its_volume(stage: Stage, state: Callable[[Stage], object]) -> None:
    deploy(stage, db(1))
    state(stage)
    renamed, other = db(1, "postgres"), db(1, "other", mounts=(NEW,))
    for harmless in (shop(renamed, other), shop(db(1, "minio", mounts=(NEW,), image="minio"))):
        assert not stage.plan(harmless, prune=True).has_new_storage
    assert asks(stage, other, prune=True)


@pytest.mark.parametrize("kind", STORAGE)
def test_removed_volume_is_not_guarded(stage: Stage, kind: str) -> None:
    deploy(stage, db(1, mounts=(mount := STORAGE[kind],)))
    take_down(stage)
    removal = RemoveRequest(request_id="r", ref=mount.source)
    stage.store.commit(lambda tx: remove_volume(tx, removal))
    assert not asks(stage, db(1, mounts=(replace(mount, target="/other"),)))


def test_service_may_leave_storage_to_another_writer(stage: Stage) -> None:
    deploy(stage, db(1), db(2, "worker"))
    assert not asks(stage, db(1), db(2, "worker", mounts=()))


def test_global_service_is_not_guarded(stage: Stage) -> None:
    deploy(stage, db(1, mode=ServiceMode.GLOBAL))
    assert not asks(stage, db(1, mode=ServiceMode.GLOBAL, mounts=(NEW,)))


def test_preview_is_not_guarded(stage: Stage) -> None:
    for mount in (DATA, NEW):
        assert not asks(stage, db(1, mounts=(mount,)), lifetime_ns=3600 * SECOND_NS)


def test_updates_and_manual_rollbacks_need_it(stage: Stage) -> None:
    deploy(stage, db(1))
    changes = partial(stage.update, db(1, mounts=(NEW,))), partial(stage.roll_back, "db")
    for change in changes:
        stage.accepts_new_storage = False
        with pytest.raises(CallError, match="db will start without its data at /data"):
            change()
        stage.accepts_new_storage = True
        assert "db will start without its data" in " ".join(change().notes)
        run(stage)
    assert asks(stage, db(1, mounts=(NEW,)), rollback=True)


def test_automatic_rollback_does_not_need_it(stage: Stage) -> None:
    deploy(stage, db(1))
    assert asks(stage, db(UNPULLABLE, mounts=(NEW,)))
    assert stage.service("db").spec.task.run.mounts == (DATA,)
