"""Edge cases of the boundary between a preview and production."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import ClusterId, SecretId, pairs, replace
from skep.domain.options.option import with_value
from skep.domain.rows.objects import Cluster, Object, ProcessPolicy, Secret
from skep.domain.rows.users import User, UserRole
from skep.domain.spec.preview import PreviewSpec
from skep.domain.spec.service import PROCESS, NetworkUse, ServiceSpec, StackSpec
from skep.domain.spec.stacklabel import STACK_LABEL
from skep.domain.spec.storage import MountKind, SecretSpec
from skep.errors import CallError
from skep.manager.workloads.authorization.core import permissions
from skep.manager.workloads.authorization.core.previews import admission
from skep.manager.workloads.authorization.core.previews.boundary import Boundary
from tests.unit.manager.states import (
    NOW_NS,
    begin,
    make_mount,
    make_service,
    make_spec,
    make_stack,
    make_volume,
)

PREVIEW = PreviewSpec(stack="shop", name="pr")
STACK = make_stack("shop-pr", expires_at_ns=NOW_NS, preview=PREVIEW)
WEB = make_spec("shop-pr_web")
ROUTER = "traefik.http.routers.shop-pr_web.service"
NFS = pairs({"type": "nfs", "device": ":/data"})


def admit(spec: ServiceSpec, *rows: Object) -> None:
    tx = begin(STACK, *rows)
    tx.create(make_service(spec, STACK.name))
    admission.check_writes(tx)


@pytest.mark.parametrize(
    ("path", "value", "allowance"),
    [
        ("task.run.container.labels", pairs({"traefik.enable": "true"}), "label:traefik.enable"),
        ("task.run.container.labels", pairs({STACK_LABEL: "shop"}), f"label:{STACK_LABEL}"),
        ("labels", pairs({"traefik.tcp.routers.db.tls": "true"}), "label:traefik.tcp"),
        ("labels", pairs({ROUTER: "shop-pr_web@file"}), f"label:{ROUTER}"),
        ("task.networks", (NetworkUse(network="missing"),), "network:missing"),
    ],
)
def test_outside_access_requires_an_allowance(path: str, value: object, allowance: str) -> None:
    with pytest.raises(CallError, match=f"--allow {allowance}"):
        admit(with_value(WEB, path, value))


def test_labels_that_stay_inside_the_preview_are_admitted() -> None:
    admit(replace(WEB, labels=pairs({ROUTER: "noop@internal", STACK_LABEL: STACK.name})))


def test_process_requires_an_allowance_if_deployers_may_not_run_processes() -> None:
    cluster = Cluster(id=ClusterId("c"), default_engine=PROCESS, processes=ProcessPolicy.ADMINS)
    with pytest.raises(CallError, match="--allow option:x-engine"):
        admit(with_value(WEB, "task.engine", PROCESS), cluster)


def test_secret_created_before_its_preview_is_checked_with_the_stack() -> None:
    spec = SecretSpec(name="shop-pr_key", labels=pairs({STACK_LABEL: "shop"}))
    tx = begin(Secret(id=SecretId("s"), name=spec.name, spec=spec, stack=STACK.name))
    tx.create(STACK)
    with pytest.raises(CallError, match=f"--allow label:{STACK_LABEL}"):
        admission.check_writes(tx)


def test_volume_that_another_stack_reaches_through_a_template_is_not_owned() -> None:
    other = make_service(make_spec("shop_db", make_mount("shop-pr_db{{.Task.Slot}}")))
    boundary = Boundary(begin(make_stack(), other), STACK.name, PREVIEW)
    assert not boundary.owns_volume(WEB, "shop-pr_db1")
    assert boundary.owns_volume(WEB, "shop-pr_cache")


@pytest.mark.parametrize(
    ("fields", "allowance"),
    [
        ({"driver_options": pairs({"type": "tmpfs", "device": "/srv"})}, "driver:/srv"),
        ({"driver_options": pairs({"type": "tmpfs", "o": "bind"})}, "driver:local"),
        ({"driver_options": pairs({"type": "nfs"})}, "driver:local"),
        ({"kind": MountKind.BIND, "is_no_copy": True}, "bind:shop-pr_data"),
    ],
)
def test_mount_of_outside_storage_needs_an_allowance(
    fields: dict[str, Any], allowance: str
) -> None:
    boundary = Boundary(begin(), STACK.name, PREVIEW)
    assert boundary.find_mount_allowance(WEB, make_mount("shop-pr_data", **fields)) == allowance


def test_allowance_for_a_volume_does_not_cover_different_storage() -> None:
    mount = make_mount("media", driver_options=NFS)

    def find_allowance(allow: tuple[str, ...], *rows: Object) -> str:
        boundary = Boundary(begin(make_stack(), *rows), STACK.name, replace(PREVIEW, allow=allow))
        return boundary.find_mount_allowance(WEB, mount)

    allow = ("volume:media",)
    assert find_allowance(()) == "volume:media"
    assert find_allowance(allow) == "driver::/data"
    assert find_allowance(allow, make_service(make_spec("shop_web", mount))) == "volume:media"
    same = make_volume("media", driver="local", driver_options=NFS)
    assert find_allowance(allow, same) == "volume:media"
    assert find_allowance(allow, replace(same, driver="other")) == "driver::/data"


def test_read_only_offer_does_not_allow_writes() -> None:
    user = User(id="anna", role=UserRole.DEPLOYER, stacks=("shop-*",))
    shop = make_stack(spec=StackSpec(name="shop", preview_allow=("volume:shop_data:ro",)))
    tx = begin(shop, STACK, make_volume("shop_data"))

    def mount(*, read_only: bool) -> None:
        offered = make_mount("shop_data", is_read_only=read_only, is_no_copy=True)
        spec = make_spec(WEB.name, offered, make_mount("shop-pr_cache", target="/cache"))
        permissions.check_service(tx, user, None, make_service(spec, STACK.name))

    mount(read_only=True)
    with pytest.raises(CallError, match="belongs to stack 'shop'"):
        mount(read_only=False)
