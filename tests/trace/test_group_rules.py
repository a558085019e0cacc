"""Every way of changing a group keeps it valid, paired and within its author's permissions."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from skep.domain.base import SECOND_NS, replace
from skep.domain.messages.control import CreateServiceRequest, RollbackServiceRequest
from skep.domain.options.docker import service_from_docker, service_to_docker
from skep.domain.rows.users import Quota, User
from skep.domain.spec.autoscale import AutoscaleSpec
from skep.domain.spec.order import Condition, Dependency
from skep.domain.spec.preview import PreviewSpec
from skep.domain.spec.service import (
    NetworkSpec,
    NetworkUse,
    Port,
    ServiceMode,
    ServiceSpec,
    StackSpec,
)
from skep.errors import CallError, Rejected
from skep.manager.api.control.core import lifecycle, services
from skep.manager.api.dockerapi.core.specs import network_ids
from skep.manager.database.store.core.authors import act_for
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.authorization.core import permissions
from skep.manager.workloads.resources.core.scaling import apply_decision
from skep.manager.workloads.stacks.core.releases import progress, records
from tests.trace.support.group_stacks import ADMIN, app, counts, deploy, member, vpn
from tests.trace.support.stacks import DATA, shop
from tests.trace.support.stage import Stage
from tests.trace.support.users import ANNA, ROOT, call, operate
from tests.unit.manager.api.control.deployers import remove_request, update_request

AUTOSCALE = AutoscaleSpec(min_replicas=1, max_replicas=9, cpu_percent=50)


def start(*specs: ServiceSpec, user: User = ROOT, **changes: Any) -> Stage:
    """Return a stage with a completed deploy, whose services have no tasks yet."""
    stage = Stage()
    deploy(stage, shop(*specs, **changes), user)
    complete(stage)
    return stage


def complete(stage: Stage) -> None:
    def write(tx: Transaction) -> None:
        act_for(tx, "admin root")
        for release in records.list_open(tx, stage.stack().id):
            progress.commit(tx, stage.stack(), release)

    stage.store.commit(write)


def update(stage: Stage, spec: ServiceSpec, user: User = ROOT) -> Any:
    return call(stage, services.update_service, update_request(spec), user)


def create(stage: Stage, spec: ServiceSpec, stack: str = "shop", user: User = ROOT) -> Any:
    request = CreateServiceRequest(request_id="r", spec=spec, stack=stack)
    return call(stage, services.create_service, request, user)


def roll_back(stage: Stage, name: str, revision: int, user: User = ROOT) -> Any:
    request = RollbackServiceRequest(request_id="r", ref=name, revision=revision)
    return call(stage, services.rollback_service, request, user)


INVALID: dict[str, tuple[Callable[[Stage], object], str]] = {
    "another stack": (lambda s: create(s, member("x", 1, "shop_vpn"), "bank"), "of its stack"),
    "no stack": (lambda s: create(s, member("x", 1, "shop_vpn"), ""), "only within a stack"),
    "missing owner": (lambda s: update(s, app(owner="shop_gone")), "of its stack"),
    "cycle": (lambda s: update(s, vpn(pid="service:shop_app")), "each other's namespaces"),
    "two owners": (
        lambda s: create(s, member("x", 1, "shop_vpn", pid="service:shop_app")),
        "can have only one owner",
    ),
    "two owners in a deploy": (
        lambda s: deploy(s, shop(vpn(), member("shop_db"), app(pid="service:shop_db"))),
        "can have only one owner",
    ),
    "host network": (lambda s: update(s, vpn(network_mode="host")), "the host's namespace"),
    "private IPC": (lambda s: update(s, app(ipc="service:shop_vpn")), "set 'ipc: shareable'"),
    "count": (lambda s: create(s, member("x", 1, "shop_vpn", replicas=2)), "run in pairs"),
    "counts": (lambda s: deploy(s, shop(vpn(replicas=2), app(replicas=3))), "run in pairs"),
    "mode": (lambda s: deploy(s, shop(vpn(mode=ServiceMode.GLOBAL), app())), "the same mode"),
    "removal": (
        lambda s: call(s, services.remove_service, remove_request("shop_vpn")),
        "remove the dependents first",
    ),
    "pruning": (
        lambda s: deploy(s, shop(member("shop_db"), omitted=("shop_app",)), prune=True),
        "remove the dependents first",
    ),
    "retained dependent": (
        lambda s: deploy(s, shop(vpn(network_mode="host"))),
        "the host's namespace",
    ),
    "partial deploy": (
        lambda s: deploy(s, shop(vpn(network_mode="host")), partial=True),
        "the host's namespace",
    ),
}


@pytest.mark.parametrize(("change", "expected"), INVALID.values(), ids=INVALID)
def test_change_that_breaks_a_group_is_rejected(
    change: Callable[[Stage], object], expected: str
) -> None:
    stage = start(vpn(), app())
    with pytest.raises((CallError, Rejected), match=expected):
        change(stage)


@pytest.mark.parametrize(
    "changes", [{"networks": (NetworkUse(network="net"),)}, {"ports": (Port(target=80),)}]
)
def test_group_on_a_network_needs_the_kernel_data_plane(changes: dict[str, Any]) -> None:
    stage = Stage()
    stage.register("w1")
    attached = shop(vpn(**changes), app(), networks=(NetworkSpec(name="net"),))
    with pytest.raises(CallError, match=r"'shop_vpn' .* require the kernel data plane"):
        deploy(stage, attached)
    assert not counts(stage)
    deploy(stage, shop(vpn(network_mode="bridge"), app()))


def test_rollback_to_a_removed_owner_is_rejected() -> None:
    stage = start(vpn(), app())
    update(stage, app(2, owner=""))
    call(stage, services.remove_service, remove_request("shop_vpn"))
    with pytest.raises(CallError, match="of its stack"):
        roll_back(stage, "shop_app", 1)


@pytest.mark.parametrize("build", [vpn, app])
def test_scaling_any_member_scales_the_group(build: Callable[..., ServiceSpec]) -> None:
    stage = start(vpn(), app())
    assert "also scaled the rest of its group" in update(stage, build(replicas=3)).notes[0]
    create(stage, member("shop_log", 1, "shop_app"))
    assert counts(stage) == [3, 3, 3]
    deploy(stage, shop(vpn(replicas=2)), partial=True)
    assert counts(stage) == [2, 2, 2]


def test_new_member_gets_the_count_of_a_scaled_group() -> None:
    stage = start(vpn(replicas=3))
    deploy(stage, shop(vpn(), app(), preserve_replicas=("shop_vpn", "shop_app")))
    assert counts(stage) == [3, 3]


def test_group_is_not_scaled_beyond_a_single_writer() -> None:
    stage = start(vpn(), app(mounts=(DATA,)))
    with pytest.raises(CallError, match="scale together"):
        update(stage, vpn(replicas=2))
    with pytest.raises(CallError, match="shop_app is autoscaled with shop_vpn"):
        update(stage, vpn(autoscale=AUTOSCALE))


def test_autoscaler_scales_the_group_within_the_quota() -> None:
    user = replace(ANNA, quota=Quota(tasks=7))
    stage = start(vpn(), app(autoscale=AUTOSCALE), user=user)
    stage.store.commit(lambda tx: apply_decision(tx, stage.service("shop_app"), 6, "load"))
    assert counts(stage) == [3, 3]
    revision = stage.stack().revision
    deploy(stage, shop(vpn(), app(autoscale=AUTOSCALE)), user)
    assert (counts(stage), stage.stack().revision) == ([3, 3], revision)
    with pytest.raises(CallError, match="the limit is 7"):
        update(stage, vpn(replicas=4), user)
    with pytest.raises(CallError, match="autoscaled between 1 and 9"):
        update(stage, vpn(replicas=10))


def test_dependents_stop_start_and_go_down_with_their_owner() -> None:
    stage, both = start(vpn(), app(), member("shop_db")), {"shop_vpn", "shop_app"}
    assert operate(stage, lifecycle.stop_stack, "app") == {"shop_app"}
    assert operate(stage, lifecycle.start_stack, "vpn") == set()
    assert operate(stage, lifecycle.start_stack, "app") == {"shop_app"}
    for name in ("vpn", "app"):
        assert operate(stage, lifecycle.stop_stack, "vpn") == both
        assert operate(stage, lifecycle.start_stack, name) == both
    operate(stage, lifecycle.stop_stack, "vpn")
    update(stage, app(replicas=2))
    assert not stage.service("shop_vpn").is_stopped
    assert operate(stage, lifecycle.take_down_stack, "vpn") == both


def test_restart_of_a_stack_replaces_each_dependent_once() -> None:
    stage = start(vpn(), app())
    assert operate(stage, lifecycle.restart_stack) == {"shop_vpn", "shop_app"}
    assert [stage.service(n).spec.task.force_update for n in ("shop_vpn", "shop_app")] == [1, 0]


def test_docker_clients_preserve_a_shared_namespace() -> None:
    body = service_to_docker(app())
    body["Mode"]["Replicated"]["Replicas"] = 2
    assert service_from_docker(body, app()).task == app().task
    assert network_ids(Stage().store.tables, app()) == ()


def test_deployer_can_use_a_group_of_ordinary_services() -> None:
    joins: dict[str, Any] = {"pid": "service:shop_vpn", "ipc": "service:shop_vpn"}
    stage = start(vpn(ipc="shareable"), app(**joins), user=ANNA)
    update(stage, app(2, **joins), ANNA)
    permissions.check_access(stage.store.tables, ANNA, stage.service("shop_app"), "enter it")
    call(stage, services.remove_service, remove_request("shop_app"), ANNA)
    specs = member("shop-pr_a"), member("shop-pr_b", 1, "shop-pr_a", pid="service:shop-pr_a")
    preview: dict[str, Any] = {
        "preview": PreviewSpec(stack="shop", name="pr"),
        "lifetime_ns": 3600 * SECOND_NS,
    }
    deploy(stage, StackSpec(name="shop-pr", services=specs), ANNA, **preview)
    escaping = StackSpec(name="shop-pr", services=(member("shop-pr_b", 1, "shop_vpn"),))
    with pytest.raises(Rejected, match="of its stack"):
        deploy(stage, escaping, ANNA, **preview)


DENIED: dict[str, Callable[[Stage], object]] = {
    "edit the dependent": lambda s: update(s, app(2), ANNA),
    "leave": lambda s: update(s, app(owner=""), ANNA),
    "replace the owner": lambda s: update(s, vpn(2), ANNA),
    "replace both": lambda s: deploy(s, shop(vpn(2), app(2)), ANNA),
    "join": lambda s: create(s, member("shop_x", 1, "shop_vpn"), user=ANNA),
    "join the dependent": lambda s: create(s, member("shop_x", pid="service:shop_app"), user=ANNA),
    "remove a member": lambda s: call(s, services.remove_service, remove_request("shop_app"), ANNA),
    "take a member down": lambda s: operate(s, lifecycle.take_down_stack, "app", user=ANNA),
    "prune a member": lambda s: deploy(s, shop(vpn(**ADMIN)), ANNA, prune=True),
    "enter the dependent": lambda s: permissions.check_access(
        s.store.tables, ANNA, s.service("shop_app"), "enter it"
    ),
}


@pytest.mark.parametrize("change", DENIED.values(), ids=DENIED)
def test_deployer_cannot_alter_a_group_with_a_privileged_owner(
    change: Callable[[Stage], object],
) -> None:
    with pytest.raises(CallError, match="the capability NET_ADMIN"):
        change(start(vpn(**ADMIN), app()))


def test_privileged_dependent_protects_its_owner() -> None:
    stage = start(vpn(), app(owner="", pid="service:shop_vpn", **ADMIN))
    with pytest.raises(CallError, match=r"read-only .* 'shop_app' has"):
        update(stage, vpn(2), ANNA)


def test_group_stays_restricted_while_a_privileged_version_may_run() -> None:
    stage = start(vpn(), app(**ADMIN))
    update(stage, app(2, owner=""))
    with pytest.raises(CallError, match=r"read-only .* 'shop_app' has"):
        update(stage, vpn(2), ANNA)


def test_deployer_cannot_operate_a_restricted_group() -> None:
    stage = start(vpn(**ADMIN), app())
    update(stage, app(2))
    for change in (
        lambda: roll_back(stage, "shop_app", 1, ANNA),
        lambda: update(stage, app(2, replicas=2), ANNA),
        lambda: operate(stage, lifecycle.restart_stack, "vpn", user=ANNA),
        lambda: operate(stage, lifecycle.take_down_stack, "vpn", user=ANNA),
    ):
        with pytest.raises(CallError, match=r"read-only .* the capability NET_ADMIN"):
            change()


@pytest.mark.parametrize("is_paused", [False, True])
@pytest.mark.parametrize("owner", ["", "shop_vpn"])
def test_privileged_spec_that_waits_protects_its_group(owner: str, is_paused: bool) -> None:
    stage = start(vpn(), app(owner=owner))
    order = (Dependency(service="shop_app", on="shop_db", condition=Condition.HEALTHY),)
    deploy(stage, shop(vpn(), app(**ADMIN), member("shop_db"), dependencies=order))
    if is_paused:
        [release] = records.list_open(stage.store.tables, stage.stack().id)
        stage.store.commit(lambda tx: records.pause(tx, release, "paused"))
    with pytest.raises(CallError, match=r"read-only .* 'shop_app' has"):
        update(stage, vpn(2), ANNA)
    with pytest.raises(CallError, match=r"read-only .* 'shop_app' has"):
        create(stage, member("shop_x", pid="service:shop_app"), user=ANNA)
    # Only an admin can withdraw the privileged spec.
    deploy(stage, shop(vpn(2), app(owner=owner)), prune=True)
