"""Only an admin's revision is restored with its privileges, whoever or whatever restores it."""

from __future__ import annotations

import pytest

from skep.domain.base import replace
from skep.domain.messages.control import RollbackServiceRequest
from skep.domain.options.option import with_value
from skep.domain.principal import ADMIN_ONLY
from skep.domain.rows.objects import Revision, Service, Volume, revision_id
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import TaskState
from skep.errors import CallError
from skep.manager.api.control.core.services import rollback_service
from skep.manager.api.control.core.stacks import deploy_stack
from skep.manager.database.store.core.authors import act_for
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.authorization.core import data, writes
from skep.manager.workloads.authorization.core.rollbacks import find_rollback_denial
from skep.manager.workloads.stacks.core.releases.progress import abort_canary
from skep.manager.workloads.stacks.core.releases.rollback import roll_back_alone
from tests.trace.support.canaries import releasing
from tests.unit.manager.api.control.deployers import (
    ANNA,
    World,
    as_anna,
    deployment,
    spec,
)
from tests.unit.manager.api.control.memorystore import fail_release
from tests.unit.manager.build import task
from tests.unit.manager.states import make_mount, make_volume

NAME = "shop_app"
# The stack already has a revision without this service.
FIRST = 2
DATA = (replace(make_mount("shop_data"), is_read_only=True),)
# The deployer's spec, the admin's next spec, and why the former must not return.
DEPLOYERS, ADMINS = spec(NAME, args=("cat",), mounts=DATA), spec(NAME, mounts=DATA)
REASON = "which only admins may use"


def rollback(number: int) -> RollbackServiceRequest:
    return RollbackServiceRequest(request_id="r", ref=NAME, revision=number)


def prepare(*, is_deployers: bool = True) -> World:
    """Return a world in which the admin's update of a service is in progress, with one task."""
    world, first, second = World(), DEPLOYERS, ADMINS
    world.transact(lambda tx: tx.create(ANNA))
    if is_deployers:
        as_anna(world, deploy_stack, deployment("shop", first))
    else:
        world.deploy(first)
    world.complete()
    restricted = make_volume("shop_data", stack="shop", restriction=ADMIN_ONLY)
    world.transact(lambda tx: tx.create(restricted))
    service = world.deploy(second) and world.service(NAME)
    running = replace(task("t1", TaskState.RUNNING), service_id=service.id, revision=FIRST + 1)
    world.transact(lambda tx: tx.create(running))
    return world


@pytest.mark.parametrize("is_restarted", [False, True])
def test_admin_who_restores_or_restarts_a_spec_does_not_become_its_author(
    is_restarted: bool,
) -> None:
    world = prepare()
    world.transact(lambda tx: rollback_service(tx, rollback(FIRST)))
    if is_restarted:
        world.update(with_value(DEPLOYERS, "task.force_update", 1))
    *_, restored = world.tables.revisions_of(world.service(NAME).id)
    world.update(ADMINS)
    assert REASON in find_rollback_denial(world.tables, world.service(NAME), restored)


@pytest.mark.parametrize("is_deployers", [True, False])
def test_automatic_rollback_of_a_service(is_deployers: bool) -> None:
    world = prepare(is_deployers=is_deployers)
    service = world.service(NAME)
    world.transact(lambda tx: roll_back_alone(tx, service))
    service = world.service(NAME)
    assert service.spec == (ADMINS if is_deployers else DEPLOYERS)
    assert service.update is not None
    assert (REASON in str(service.update.message)) == is_deployers


def test_automatic_rollback_of_a_stack() -> None:
    def fail(world: World) -> None:
        step, stack = Transaction(world.tables, 0), world.tables.named(Stack, "shop")
        assert stack is not None
        assert stack.update is not None
        caller = act_for(step, stack.update.author)
        fail_release(step, "shop", NAME, "failed")
        writes.check_deferred_step(step, world.tables, world.release(), caller, rollback=True)

    fail(prepare(is_deployers=False))
    with pytest.raises(CallError, match=REASON):
        fail(prepare())


def test_ordinary_revision_is_restored_after_its_deployer_was_removed() -> None:
    world = World()
    as_anna(world, deploy_stack, deployment("shop", spec(NAME, args=("first",))))
    world.deploy(spec(NAME))
    service = world.service(NAME)
    first = world.tables.get(Revision, revision_id(service.id, FIRST))
    assert first is not None
    assert find_rollback_denial(world.tables, service, first) == ""


def test_spec_that_an_update_may_return_to_counts_as_a_reader() -> None:
    world = prepare()
    world.deploy(spec(NAME))
    world.stop_tasks()
    volume = world.tables.named(Volume, "shop_data")
    assert volume is not None
    [reader] = data.list_readers(world.tables, volume)
    assert not data.may_receive(world.tables, reader, ADMIN_ONLY)
    world.settle_update(NAME)
    assert data.list_readers(world.tables, volume) == []


def test_abort_drops_the_canary_without_restoring_a_denied_revision(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    stage = releasing()
    service = stage.store.tables.named(Service, "web")
    assert service is not None
    monkeypatch.setattr(f"{roll_back_alone.__module__}.find_rollback_denial", lambda *_: "denied")
    aborted = stage.store.commit(lambda tx: abort_canary(tx, service, "failed"))
    assert (aborted.spec, aborted.canary) == (service.spec, None)
