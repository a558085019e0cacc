"""A stack cannot take another stack's hostnames through a wildcard, a preview or a rollback."""

from __future__ import annotations

from functools import partial

import pytest

from skep.domain.base import ServiceId, pairs, replace
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack
from skep.domain.spec.preview import PreviewSpec
from skep.domain.spec.service import ServiceSpec
from skep.errors import CallError
from skep.manager.api.control.core.stacks import deploy_stack
from skep.manager.database.store.core.authors import act_for
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.authorization.core import writes
from skep.manager.workloads.authorization.core.hosts import check_restored_hosts
from skep.manager.workloads.authorization.core.ownership import Owners
from skep.manager.workloads.authorization.core.previews.boundary import Boundary
from skep.manager.workloads.stacks.core.releases.rollback import roll_back_alone
from tests.unit.manager.api.control.deployers import ANNA, World, as_anna, deployment, spec
from tests.unit.manager.api.control.memorystore import fail_release

HOST, WILDCARD = "Host(`pr1.apps.org`)", "Host(`*.apps.org`)"
IN_USE = r"the host pr1\.apps\.org, which is (now )?in use by service 'bank_web' of stack 'bank'"


def routed(name: str, rule: str, **fields: str) -> ServiceSpec:
    labels = {f"traefik.http.routers.a.{k}": v for k, v in {"rule": rule, **fields}.items()}
    return replace(spec(name), labels=pairs(labels))


@pytest.mark.slow
@pytest.mark.parametrize(
    "rule",
    [
        WILDCARD,
        WILDCARD + " && PathPrefix(`/api`)",
        r"HostRegexp(`^.+\.apps\.org$`)",
        r'HostRegexp("^.+\\.apps\\.org$")',
        "HostRegexp(`{name:[a-z0-9]+}.apps.org`)",
    ],
)
def test_wildcard_reserves_its_hosts(rule: str) -> None:
    world = World()
    world.deploy(routed("bank_web", rule), name="bank")
    with pytest.raises(CallError, match=IN_USE):
        world.as_user(deploy_stack, deployment("shop", routed("shop_web", HOST)))
    world.as_user(deploy_stack, deployment("shop", routed("shop_web", "Host(`myapps.org`)")))


@pytest.mark.parametrize(
    "rule",
    ["PathPrefix(`/`)", "HostRegexp(`.+`)", r"HostRegexp(`^pr1\.`)"],
)
def test_catch_all_reserves_nothing(rule: str) -> None:
    world = World()
    world.deploy(routed("bank_web", rule), name="bank")
    world.as_user(deploy_stack, deployment("shop", routed("shop_web", HOST)))


def test_deployer_can_keep_but_not_change_an_admins_wildcard() -> None:
    world, given = World(), routed("shop_web", WILDCARD)
    world.deploy(given)
    world.as_user(deploy_stack, deployment("shop", replace(given, replicas=2)))
    for changed in (
        routed("shop_web", "HostRegexp(`.+`)"),
        routed("shop_web", WILDCARD, priority="99"),
        routed("shop_web", f"{WILDCARD} || Host(`longer.org`)"),
    ):
        assert "a wildcard" in world.expect_denied(deploy_stack, deployment("shop", changed))


def test_preview_may_be_only_under_the_wildcard_of_its_production() -> None:
    world = World()
    world.deploy(routed("bank_web", WILDCARD), name="bank")
    for stack in ("shop", "bank"):
        name, preview = f"{stack}-pr1", PreviewSpec(stack=stack, name="pr1")
        assert Boundary(world.tables, name, preview).owns_host("pr1.apps.org") == (stack == "bank")
        request = deployment(name, routed(f"{name}_web", HOST), lifetime_ns=10**15, preview=preview)
        user = replace(ANNA, stacks=(f"{stack}-*",))
        if stack == "bank":
            world.as_user(deploy_stack, request, user)
        else:
            assert "in use by" in world.expect_denied(deploy_stack, request, user)


def release_host(rule: str, other: str, *, is_deployers: bool, is_shared: bool) -> World:
    """Return a world in which an update has dropped `rule`, and stack "bank" has `other`."""
    world, first = World(), routed("shop_web", rule)
    world.transact(lambda tx: tx.create(ANNA))
    if is_shared:
        world.deploy(routed("bank_web", other), name="bank")
    if is_deployers:
        as_anna(world, deploy_stack, deployment("shop", first))
    else:
        world.deploy(first)
    world.complete()
    world.settle_update("shop_web")
    world.deploy(spec("shop_web", args=("new",)))
    world.deploy(routed("bank_web", other), name="bank")
    return world


LOGIN = HOST + " && PathPrefix(`/login`)"
rollbacks = pytest.mark.parametrize(
    ("rule", "other", "is_deployers", "is_shared"),
    [
        (LOGIN, HOST, True, False),
        (LOGIN, HOST, False, False),
        (LOGIN, WILDCARD, True, False),
        (WILDCARD, HOST, False, False),
        (LOGIN, HOST, False, True),
    ],
)


@pytest.mark.slow
@rollbacks
def test_service_rollback(rule: str, other: str, is_deployers: bool, is_shared: bool) -> None:
    world = release_host(rule, other, is_deployers=is_deployers, is_shared=is_shared)
    service = world.service("shop_web")
    world.transact(lambda tx: roll_back_alone(tx, service))
    service = world.service("shop_web")
    assert (service.spec == routed("shop_web", rule)) == is_shared
    assert service.update is not None
    assert ("would reclaim the host" in str(service.update.message)) != is_shared


@rollbacks
def test_stack_rollback(rule: str, other: str, is_deployers: bool, is_shared: bool) -> None:
    world = release_host(rule, other, is_deployers=is_deployers, is_shared=is_shared)
    step, stack = Transaction(world.tables, 0), world.tables.named(Stack, "shop")
    assert stack is not None
    assert stack.update is not None
    caller = act_for(step, stack.update.author)
    fail_release(step, "shop", "shop_web", "failed")
    recreated = Service(
        id=ServiceId("new"), name="shop_web", spec=routed("shop_web", rule), stack_id=stack.id
    )
    for check in (
        partial(
            writes.check_deferred_step, step, world.tables, world.release(), caller, rollback=True
        ),
        partial(check_restored_hosts, Owners(world.tables), None, recreated),
    ):
        if is_shared:
            check()
        else:
            with pytest.raises(CallError, match=IN_USE):
                check()
