"""A stack with a service that its deployers could not have deployed is read-only for them."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest

from skep.domain.base import Struct, pairs, replace
from skep.domain.identity import Role
from skep.domain.messages.control import CreateServiceRequest, GetRequest, RollbackServiceRequest
from skep.domain.messages.execution import ExecMessage, TaskAction, TaskJob
from skep.domain.principal import ADMIN_ONLY
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.states import TaskState
from skep.domain.rows.users import User, UserRole
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.service import ServiceSpec
from skep.domain.spec.storage import FileReference
from skep.errors import CallError, Code
from skep.manager.api.control.core.services import (
    create_service,
    remove_service,
    rollback_service,
    update_service,
)
from skep.manager.api.control.core.stacks import deploy_stack
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.identity.permissions import PERMISSIONS
from skep.manager.workloads.authorization.core import permissions
from skep.manager.workloads.authorization.core.data import restriction_of_volume
from skep.manager.workloads.resources.core.files import create_secret
from tests.support.ledger import build_ledger, copy_on
from tests.unit.manager.api.control.deployers import (
    ANNA,
    EVERYWHERE,
    World,
    deployment,
    remove_request,
    spec,
    update_request,
)
from tests.unit.manager.build import node, task
from tests.unit.manager.server.bank import BACKUP, SERIES
from tests.unit.manager.states import make_mount, make_volume
from tests.unit.manager.workloads.authorization.outsider import (
    LENT,
    TASK_ID,
    Manager,
    act_as,
    every_call,
    lend,
    with_manager,
)

BIND = pairs({"type": "none", "o": "bind", "device": "/srv/canary"})
VPN = ContainerSpec(cap_add=("NET_ADMIN",))
LOCKED = "stack 'shop' is read-only for deployer anna"
TOP = ExecMessage(job=TaskJob(task=TASK_ID, action=TaskAction.PROCESSES))
# Every other call that viewers cannot make must be denied.
ALLOWED = {"PlanRecovery"}
# Logs and resource usage.
FROM_NODES = ("/ReadLogs", "/ObserveTask")
# The bank has no such objects.
NOT_FOUND = {"CancelOperation", "RemoveImage", "RemoveNetwork", "UpdateNetwork"}


def list_denied(skipped: tuple[str, ...] = (), **run: Any) -> tuple[set[str], set[str]]:
    """Return the calls that the bank's deployer tries, and is denied, if its service has `run`."""
    tried: set[str] = set()
    denied: set[str] = set()

    async def body(manager: Manager) -> None:
        act_as(Role.ADMIN, "root")
        await manager.call("CreateSecret", lend())
        service = spec("bank_web", **{"mounts": (make_mount("bank_data"),), **run})
        for name in ("bank_web", "bank_job"):
            update = update_request(replace(service, name=name))
            await manager.call("UpdateService", replace(update, request_id=name))
        running = manager.store.tables.get(Task, TASK_ID)
        assert running is not None
        await manager.store.update(lambda tx: tx.update(replace(running, revision=2)))
        await manager.create(replace(SERIES, service="bank_web", slot=1), BACKUP)
        await manager.store.update(lambda tx: tx.update(replace(ANNA, stacks=("bank",))))
        act_as(Role.DEPLOYER, "anna")
        calls: list[tuple[str, Struct]] = [("skep.v1.Execution/ObserveTask", TOP)]
        calls += (c for c in every_call(Role.DEPLOYER) if Role.VIEWER not in PERMISSIONS[c[0]])
        for method, request in calls:
            name = method.rpartition("/")[2]
            name = "measure" if name == "AccessVolume" and name in tried else name
            if name not in ALLOWED and not name.startswith(skipped):
                tried.add(name)
                response = await manager.respond(method, request)
                if isinstance(response, tuple) and response[0] is Code.PERMISSION_DENIED:
                    denied.add(name)

    with_manager(body)
    return tried, denied


@pytest.mark.parametrize(
    "run",
    [
        {"secrets": LENT},
        {"mounts": (make_mount("bank_data", driver_options=BIND),)},
        {"container": VPN},
    ],
)
def test_calls_are_denied_by_default(run: dict[str, Any]) -> None:
    tried, denied = list_denied(**run)
    assert tried - denied == NOT_FOUND


def test_the_same_calls_pass_for_a_service_that_the_deployer_could_have_deployed() -> None:
    # Only admins can copy files, and the task is not a run of this user.
    assert list_denied(skipped=("Create", "Deploy", "Remove", "TakeDown", "Update"))[1] == {
        "Copy",
        "AttachRun",
    }


def lend_secret(**fields: Any) -> tuple[World, ServiceSpec]:
    """Return a world in which an admin has given shop_web the secret of another stack."""
    world = World()
    world.transact(lambda tx: create_secret(tx, lend(versioned=True), world.new_id))
    world.deploy(replace(spec("shop_web", secrets=LENT), **fields))
    world.settle_update("shop_web")
    return world, world.service("shop_web").spec


def lock() -> World:
    """Return a world in which an admin has added a VPN to the stack "shop"."""
    world = World()
    world.deploy(spec("shop_web"), spec("shop_vpn", container=VPN))
    world.complete()
    return world


@pytest.mark.parametrize("user", [ANNA, EVERYWHERE])
def test_other_services_of_the_stack_are_locked_too(user: User) -> None:
    world = lock()
    web = world.service("shop_web").spec
    for mutation, request in (
        (update_service, update_request(replace(web, replicas=2))),
        (deploy_stack, deployment("shop", web, prune=True)),
        (remove_service, remove_request("shop_vpn")),
        (create_secret, replace(lend("shop_key"), stack="shop")),
    ):
        message = world.expect_denied(mutation, request, user)
        assert f"{LOCKED}, because service 'shop_vpn' has" in message
    permissions.check_visible(world.tables, user, (world.service("shop_vpn"),))
    world.as_user(deploy_stack, deployment("shop2", spec("shop2_web")), user)


def test_lock_lasts_until_the_last_restricted_task_has_stopped() -> None:
    world, _ = lend_secret()
    service = world.service("shop_web")
    old = replace(task("t1", TaskState.RUNNING), service_id=service.id, revision=2)
    world.transact(lambda tx: tx.create(old))
    world.update(spec("shop_web", args=("new",)))
    scale = update_request(replace(spec("shop_web", args=("new",)), replicas=2))
    assert LOCKED in world.expect_denied(update_service, scale)
    stopped = replace(old, status=replace(old.status, state=TaskState.SHUTDOWN))
    world.transact(lambda tx: tx.update(stopped))
    # If the update is paused, new slots get the admin's spec.
    assert LOCKED in world.expect_denied(update_service, scale)
    world.settle_update("shop_web")
    world.as_user(update_service, scale)
    rollback = RollbackServiceRequest(request_id="r", ref="shop_web", revision=2)
    assert "secret 'vault_key'" in world.expect_denied(rollback_service, rollback)
    for number, reason in ((2, "secret 'vault_key'"), (9, "no longer stored")):
        with pytest.raises(CallError, match=reason):
            permissions.check_exec(world.tables, ANNA, replace(stopped, revision=number))


def test_service_that_is_down_still_locks_its_stack() -> None:
    world = lock()
    world.transact(lambda tx: tx.remove(Service, world.service("shop_vpn").id))
    assert LOCKED in world.expect_denied(deploy_stack, deployment("shop", spec("shop_web")))


@pytest.mark.parametrize(
    ("user", "run"),
    [
        (ANNA, {"mounts": (make_mount("shop_data"),)}),
        (ANNA, {"secrets": (FileReference(name="shop_key"),)}),
        (EVERYWHERE, {"mounts": (make_mount("shop_data"),)}),
        (EVERYWHERE, {"mounts": (make_mount("shop_not-yet"),)}),
    ],
)
def test_another_stack_cannot_reach_the_data(user: User, run: dict[str, Any]) -> None:
    world = World()
    world.transact(
        lambda tx: create_secret(tx, replace(lend("shop_key"), stack="shop"), world.new_id)
    )
    world.transact(lambda tx: tx.create(replace(make_volume("shop_data"), stack="shop")))
    world.as_user(deploy_stack, deployment("shop2", spec("shop2_early", **run)), user)
    world.deploy(spec("shop_vpn", container=VPN))
    late = deployment("shop3", spec("shop3_late", **run))
    assert "uses data of stack 'shop'" in world.expect_denied(deploy_stack, late, user)
    with pytest.raises(CallError, match="stack 'shop2' is read-only"):
        permissions.check_rows(world.tables, user, (world.service("shop2_early"),))


def test_service_outside_a_stack_locks_only_itself() -> None:
    world = World()
    for service in (spec("vpn", container=VPN), spec("web")):
        request = CreateServiceRequest(request_id="r", spec=service)
        world.transact(partial(world.call, create_service, request=request))
    assert "read-only" in world.expect_denied(remove_service, remove_request("vpn"), EVERYWHERE)
    world.as_user(remove_service, remove_request("web"), EVERYWHERE)


def test_deploy_names_the_deployers_that_it_locks_out() -> None:
    world = World()
    others = (
        replace(ANNA, id="bert", stacks=("bank",)),
        replace(ANNA, id="vera", role=UserRole.VIEWER),
    )
    for user in (ANNA, *others):
        world.transact(partial(Transaction.create, row=user))

    def list_notes(*services: ServiceSpec) -> list[str]:
        request = deployment("shop", *services)
        response = world.transact(lambda tx: world.call(deploy_stack, tx, request))
        return [note for note in response.spec_notes if "read-only" in note]

    assert list_notes(spec("shop_web", args=("2",))) == []
    (note,) = list_notes(spec("shop_web"), spec("shop_vpn", container=VPN))
    assert "makes stack 'shop' read-only for anna, because service 'shop_vpn' has" in note
    assert list_notes(spec("shop_web", args=("3",)), spec("shop_vpn", container=VPN)) == []


def test_new_volume_without_the_prefix_is_not_announced_as_a_lockout() -> None:
    world = World()
    world.transact(partial(Transaction.create, row=ANNA))
    request = deployment("shop", spec("shop_web", mounts=(make_mount("uploads"),)))
    response = world.transact(lambda tx: world.call(deploy_stack, tx, request))
    assert [note for note in response.spec_notes if "read-only" in note] == []


def test_service_update_names_the_deployers_that_it_locks_out() -> None:
    world = World()
    world.transact(partial(Transaction.create, row=ANNA))
    request = update_request(spec("shop_web", container=VPN))
    service = world.transact(partial(world.call, update_service, request=request))
    assert any("makes stack 'shop' read-only for anna" in note for note in service.notes)


@pytest.mark.parametrize("stacks", [("bank",), ()])
def test_confidential_values_are_hidden_while_the_stack_is_locked(stacks: tuple[str, ...]) -> None:
    async def body(manager: Manager) -> None:
        await manager.store.update(lambda tx: tx.update(replace(ANNA, stacks=stacks)))
        assert b"harmless" in await manager.call("GetService", GetRequest(ref="bank_web"))
        act_as(Role.ADMIN, "root")
        await manager.call("UpdateService", update_request(spec("bank_job", container=VPN)))
        act_as(Role.DEPLOYER, "anna")
        for method, request in every_call(Role.VIEWER):
            response = repr(await manager.respond(method, request))
            assert ("harmless" in response) == method.endswith(FROM_NODES), method

    with_manager(body, "harmless")


@pytest.mark.parametrize("source", ["shop_host-{{.Task.Slot}}", "shop_host-{{.Node.Hostname}}"])
def test_volume_with_a_templated_name_is_judged_by_what_backs_it(source: str) -> None:
    world = World()
    world.deploy(spec("shop_web", mounts=(make_mount(source, driver_options=BIND),)))
    place = copy_on(node().id, "shop_web", 1)
    volume = make_volume("shop_host-1", ledger=build_ledger(place))
    world.transact(lambda tx: tx.create(volume))
    assert restriction_of_volume(world.tables, volume) == ADMIN_ONLY
    assert restriction_of_volume(world.tables, make_volume("shop_host-data")) is None


def test_viewer_cannot_list_processes() -> None:
    async def body(manager: Manager) -> None:
        viewer = replace(ANNA, role=UserRole.VIEWER, stacks=())
        await manager.store.update(lambda tx: tx.update(viewer))
        act_as(Role.VIEWER, "anna")
        with pytest.raises(CallError, match="viewers cannot"):
            await manager.call("skep.v1.Execution/ObserveTask", TOP)

    with_manager(body)
