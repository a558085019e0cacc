"""Limits apply to a deployer's specs, but never to what a service already has."""

from __future__ import annotations

import typing
from collections.abc import Iterator
from typing import Any

import pytest

from skep.domain.base import Struct, replace
from skep.domain.messages.control import RollbackServiceRequest
from skep.domain.rows.users import Quota
from skep.domain.spec.order import Dependency
from skep.domain.spec.preview import PreviewSpec
from skep.domain.spec.service import Placement, Platform, Port, ServiceMode, ServiceSpec, StackSpec
from skep.errors import CallError
from skep.manager.api.control.core import services
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.authorization.core.spec_limits import (
    LIST_LIMITS,
    STACK_LIST_LIMITS,
    check_sizes,
)
from tests.trace.support.events import stage
from tests.trace.support.stacks import shop
from tests.trace.support.stage import Stage
from tests.trace.support.users import ANNA, ROOT, app, constrain, deploy, mount, route

__all__ = ["stage"]

SMALL = replace(ANNA, quota=Quota(tasks=10, objects=10))


def find_lists(annotation: Any, path: str) -> Iterator[str]:
    if typing.get_origin(annotation) is tuple:
        yield path
    for argument in typing.get_args(annotation):
        yield from find_lists(argument, path)
    is_struct = isinstance(annotation, type) and issubclass(annotation, Struct)
    if is_struct and not (path and annotation is ServiceSpec):
        for name, inner in typing.get_type_hints(annotation).items():
            yield from find_lists(inner, f"{path}.{name}".removeprefix("."))


@pytest.mark.parametrize(
    ("kind", "limits"), [(ServiceSpec, LIST_LIMITS), (StackSpec, STACK_LIST_LIMITS)]
)
def test_every_list_of_a_spec_declares_its_limit(kind: type, limits: dict[str, int | str]) -> None:
    keys = {
        path if path in limits else f"{path.rpartition('.')[0]}.*": path
        for path in find_lists(kind, "")
    }
    assert [path for key, path in keys.items() if key not in limits] == []
    assert limits.keys() - keys.keys() == set()


def publish(count: int) -> tuple[Port, ...]:
    return tuple(Port(target=80, published=10_000 + n) for n in range(count))


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"placement": constrain(33)}, "constraints: service 'web' has 33 items"),
        ({"placement": Placement(preferences=("node.labels.a",) * 9)}, "preferences: .* 9 items"),
        ({"placement": Placement(platforms=(Platform(os="linux"),) * 33)}, "platforms: .* 33"),
        ({"routes": route(257)}, "routes: .* 257 items"),
        ({"labels": (("traefik.x", "a" * 33_000),)}, "Traefik labels"),
        ({"mounts": mount("{{.Task.Slot}}" * 9)}, "9 templates"),
    ],
)
def test_only_admin_can_exceed_spec_limits(
    stage: Stage, changes: dict[str, Any], message: str
) -> None:
    with pytest.raises(CallError, match=message):
        deploy(stage, ANNA, shop(app("web", **changes)))
    deploy(stage, ROOT, shop(app("web", **changes)))


def test_limits_apply_to_preview_deployed_by_admin(stage: Stage) -> None:
    spec = StackSpec(name="shop-pr1", services=(app("shop-pr1_web", placement=constrain(33)),))
    preview = PreviewSpec(name="pr1", stack="shop")
    with pytest.raises(CallError, match="33 items"):
        deploy(stage, ROOT, spec, preview=preview, lifetime_ns=10**12)


def test_the_dependencies_of_a_stack_are_limited(stage: Stage) -> None:
    spec = shop(app("db"), app("web"), dependencies=(Dependency(service="web", on="db"),) * 5_001)
    with pytest.raises(CallError, match="dependencies: stack 'shop' has 5001 items"):
        deploy(stage, ANNA, spec)


def test_a_rollback_cannot_store_a_job_beyond_the_limits(stage: Stage) -> None:
    job = app("job", mode=ServiceMode.REPLICATED_JOB, placement=constrain(33))
    with pytest.raises(CallError, match="33 items"):
        deploy(stage, ANNA, shop(job), rollback=True)


def test_a_service_beyond_a_limit_scales_and_rolls_back_but_does_not_grow(stage: Stage) -> None:
    deploy(stage, ROOT, shop(app("web", placement=constrain(40))))
    deploy(stage, ANNA, shop(app("web", 2, placement=constrain(40), replicas=3)))
    with pytest.raises(CallError, match="41 items"):
        deploy(stage, ANNA, shop(app("web", placement=constrain(41))))
    deploy(stage, ANNA, shop(app("web", 3)))

    def roll_back(tx: Transaction) -> None:
        services.rollback_service(tx, RollbackServiceRequest(request_id="r", ref="web", revision=1))
        check_sizes(tx, ANNA)

    stage.store.commit(roll_back)
    assert stage.service().spec.task.placement == constrain(40)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"routes": route(31)}, "31 routes, but the limit is 30.*--objects"),
        ({"ports": publish(301)}, "301 published and exposed ports,"),
        ({"ports": publish(101), "replicas": 10}, "1010 published .*--tasks"),
        ({"mounts": mount("a", "b", "c"), "replicas": 7}, "21 mounts"),
        ({"placement": constrain(21), "mode": ServiceMode.GLOBAL}, "42 constraints"),
        ({"mounts": mount("{{.Node.ID}}" * 4), "replicas": 8}, "32 templates"),
        ({"args": ("a" * 40_000,), "replicas": 10}, "bytes of specs"),
        ({"routes": route(20), "replicas": 10}, "bytes of routing"),
    ],
)
def test_totals_follow_the_quota(stage: Stage, changes: dict[str, Any], message: str) -> None:
    with pytest.raises(CallError, match=message):
        deploy(stage, SMALL, shop(app("web", **changes)))
    deploy(stage, ANNA, shop(app("web", **changes)))


def test_totals_count_all_stacks_of_a_user(stage: Stage) -> None:
    deploy(stage, SMALL, shop(app("web", routes=route(20))))
    second = StackSpec(name="shop2", services=(app("shop2_web", routes=route(20, "b.org")),))
    with pytest.raises(CallError, match="40 routes"):
        deploy(stage, SMALL, second)


def test_a_service_beyond_a_total_scales_but_does_not_grow(stage: Stage) -> None:
    deploy(stage, ROOT, shop(app("web", mounts=mount(*"abc"), replicas=7)))
    deploy(stage, SMALL, shop(app("web", mounts=mount(*"abc"), replicas=9)))
    with pytest.raises(CallError, match="36 mounts"):
        deploy(stage, SMALL, shop(app("web", mounts=mount(*"abcd"), replicas=9)))


def test_a_range_of_ten_thousand_ports_is_accepted(stage: Stage) -> None:
    deploy(stage, ANNA, shop(app("web", ports=publish(10_000), replicas=3)))
