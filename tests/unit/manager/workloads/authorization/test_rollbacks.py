"""Only an admin's revision is restored with its privileges, whoever or whatever restores it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from skep.domain.base import replace
from skep.domain.messages.control import RollbackServiceRequest
from skep.domain.options.option import with_value
from skep.domain.principal import ADMIN_ONLY
from skep.domain.rows.objects import Revision, Service, Volume, revision_id
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import Port, ServiceSpec
from skep.domain.spec.storage import Mount, MountKind
from skep.errors import CallError
from skep.manager.api.control.core.services import rollback_service, update_service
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
    update_request,
)
from tests.unit.manager.api.control.memorystore import fail_release
from tests.unit.manager.build import task
from tests.unit.manager.states import make_mount, make_volume

NAME = "shop_app"
# The stack already has a revision without this service.
FIRST = 2
DATA = (replace(make_mount("shop_data"), is_read_only=True),)
HOST = (Mount(kind=MountKind.BIND, source="/srv/canary", target="/host", is_read_only=True),)
# The deployer's spec, the admin's next spec, and why the former must not return.
CASES = {
    "data": (
        spec(NAME, args=("cat",), mounts=DATA),
        spec(NAME, mounts=DATA),
        "which only admins may use",
    ),
    "port": (
        replace(spec(NAME), ports=(Port(target=9000, published=9000),)),
        spec(NAME, mounts=HOST),
        "may change the ports or routes",
    ),
}
cases = pytest.mark.parametrize("case", CASES)


def rollback(number: int) -> RollbackServiceRequest:
    return RollbackServiceRequest(request_id="r", ref=NAME, revision=number)


def prepare(case: str, *, is_deployers: bool = True) -> World:
    """Return a world in which the admin's update of a service is in progress, with one task."""
    world, (first, second, _) = World(), CASES[case]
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


def list_requests(restored: ServiceSpec) -> list[tuple[Callable[..., Any], Any]]:
    return [
        (rollback_service, rollback(FIRST)),
        (update_service, update_request(restored)),
        (deploy_stack, deployment("shop", restored, rollback=True)),
    ]


@pytest.mark.slow
@cases
def test_deployer_can_restore_only_an_admins_revision(case: str) -> None:
    first, _, reason = CASES[case]
    for mutation, request in list_requests(first):
        with pytest.raises(CallError, match=reason):
            as_anna(prepare(case), mutation, request)
        world = prepare(case, is_deployers=False)
        as_anna(world, mutation, request)
        assert world.service(NAME).spec == first


@cases
def test_admin_who_restores_or_restarts_a_spec_does_not_become_its_author(case: str) -> None:
    world, (first, second, reason) = prepare(case), CASES[case]
    world.transact(lambda tx: rollback_service(tx, rollback(FIRST)))
    world.update(with_value(first, "task.force_update", 1))
    world.update(second)
    for number in (FIRST + 2, FIRST + 3):
        with pytest.raises(CallError, match=reason):
            as_anna(world, rollback_service, rollback(number))


@cases
@pytest.mark.parametrize("is_deployers", [True, False])
def test_automatic_rollback_of_a_service(case: str, is_deployers: bool) -> None:
    world, (first, second, reason) = prepare(case, is_deployers=is_deployers), CASES[case]
    service = world.service(NAME)
    world.transact(lambda tx: roll_back_alone(tx, service))
    service = world.service(NAME)
    assert service.spec == (second if is_deployers else first)
    assert service.update is not None
    assert (reason in str(service.update.message)) == is_deployers


@cases
def test_automatic_rollback_of_a_stack(case: str) -> None:
    def fail(world: World) -> None:
        step, stack = Transaction(world.tables, 0), world.tables.named(Stack, "shop")
        assert stack is not None
        assert stack.update is not None
        caller = act_for(step, stack.update.author)
        fail_release(step, "shop", NAME, "failed")
        writes.check_deferred_step(step, world.tables, world.release(), caller, rollback=True)

    fail(prepare(case, is_deployers=False))
    with pytest.raises(CallError, match=CASES[case][2]):
        fail(prepare(case))


def test_ordinary_revision_is_restored_after_its_deployer_was_removed() -> None:
    world = World()
    as_anna(world, deploy_stack, deployment("shop", CASES["port"][0]))
    world.deploy(spec(NAME))
    service = world.service(NAME)
    first = world.tables.get(Revision, revision_id(service.id, FIRST))
    assert first is not None
    assert find_rollback_denial(world.tables, service, first) == ""


def test_spec_that_an_update_may_return_to_counts_as_a_reader() -> None:
    world = prepare("data")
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
