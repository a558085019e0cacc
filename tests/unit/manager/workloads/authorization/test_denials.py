"""Each authorization rule denies a request by itself, without relying on another rule."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

import pytest

from skep.domain.base import ClusterId, ServiceId, replace
from skep.domain.identity import Caller, Identity, Role
from skep.domain.messages.control import DeployStackRequest, RemoveRequest
from skep.domain.messages.files import CreateVolumeRequest, SecretView
from skep.domain.messages.history import Annotation
from skep.domain.options.option import with_value
from skep.domain.principal import CLUSTER_PRINCIPAL, Principal
from skep.domain.rows.handovers import ServiceHandover, Successor
from skep.domain.rows.objects import Cluster, ProcessPolicy
from skep.domain.rows.stacks import Stack
from skep.domain.rows.updates import StackUpdate, UpdateState
from skep.domain.rows.users import User, UserRole
from skep.domain.spec.hooks import Hook
from skep.domain.spec.imagename import BUILTIN_REGISTRY
from skep.domain.spec.preview import PreviewSpec
from skep.domain.spec.service import PROCESS, HttpRoute, Port, ServiceMode, StackSpec
from skep.domain.spec.stacklabel import STACK_LABEL
from skep.domain.spec.storage import Mount, MountKind
from skep.domain.tasktext import quote, reveal
from skep.errors import CallError, Code, Rejected
from skep.manager.workloads.authorization.core import permissions, targets, writes
from skep.manager.workloads.authorization.core.allowed_ports import check_ports
from skep.manager.workloads.authorization.core.previews.admission import check_offers
from skep.manager.workloads.authorization.core.redaction import Access, Redactor
from tests.support.principals import DEPLOYER_PRINCIPAL
from tests.unit.manager.api.control import deployers
from tests.unit.manager.build import task
from tests.unit.manager.states import (
    begin,
    make_mount,
    make_release,
    make_revision,
    make_service,
    make_spec,
    make_stack,
    make_stack_revision,
    make_volume,
)

ANNA = User(id="anna", role=UserRole.DEPLOYER, stacks=("shop",), ports="")
CALLER = Caller(
    identity=Identity(cluster_id=ClusterId("c"), role=Role.DEPLOYER, name="anna"),
    serial="1",
    expires_at_ns=0,
)
SHOP, BANK = make_stack("shop"), make_stack("bank")
WEB = make_spec("shop_web")
WITH_HOST_PATH = make_spec("shop_web", make_mount("/srv", kind=MountKind.BIND))
AS_PROCESS = with_value(with_value(WEB, "task.engine", PROCESS), "task.run.user", "nobody")
PORTS = (Port(target=80, published=8080),)
UPDATING = make_release(StackUpdate(state=UpdateState.UPDATING, revision=1))


@contextmanager
def denied(message: str) -> Iterator[None]:
    with pytest.raises(CallError, match=message) as caught:
        yield
    assert caught.value.code is Code.PERMISSION_DENIED


def test_exec_in_another_stack_is_denied() -> None:
    tx = begin(BANK, make_service(make_spec("bank_web"), "bank"))
    with denied("of stack 'bank'"):
        permissions.check_exec(tx, ANNA, task(service_id=ServiceId("bank_web")))


def test_access_to_the_files_of_another_stack_is_denied() -> None:
    with denied("of stack 'bank'"):
        permissions.check_volume(begin(), ANNA, make_volume("bank_data", "bank"))


def test_host_of_another_stack_is_denied() -> None:
    routes = (HttpRoute(host="bank.example.com"),)
    tx = begin(SHOP, BANK, make_service(make_spec("bank_web", routes=routes), "bank"))
    with denied("requests the host bank.example.com"):
        permissions.check_service(tx, ANNA, None, make_service(replace(WEB, routes=routes)))


@pytest.mark.parametrize("exists", [False, True])
def test_spec_that_is_only_stored_in_a_stack_is_authorized(exists: bool) -> None:
    tx = begin(SHOP, *([make_service(WEB)] if exists else []))
    tx.update(make_stack("shop", WITH_HOST_PATH))
    with denied("only admins"):
        permissions.check_writes(tx, ANNA)


def test_disabled_process_engine_denies_only_processes() -> None:
    tx = begin(Cluster(id=ClusterId("c"), processes=ProcessPolicy.OFF), SHOP)
    tx.create(make_service(make_spec("shop_db")))
    writes.check_writes(tx, None, None)
    tx.create(make_service(AS_PROCESS))
    with denied("process engine is disabled"):
        writes.check_writes(tx, None, None)


def test_restricted_process_engine_still_allows_containers() -> None:
    tx = begin(Cluster(id=ClusterId("c"), processes=ProcessPolicy.ADMINS), SHOP)
    permissions.check_service(tx, ANNA, None, make_service(WEB))
    with denied("a process without a container"):
        permissions.check_service(tx, ANNA, None, make_service(AS_PROCESS))


def test_rollback_does_not_restore_a_restricted_target() -> None:
    spec = with_value(AS_PROCESS, "task.run.mounts", (make_mount("shop_data", target="/etc"),))
    service = make_service(AS_PROCESS, revision=2)

    def roll_back(principal: Principal) -> None:
        tx = begin(SHOP, service, make_revision(spec, principal=principal, spec_author=principal))
        permissions.check_service(tx, ANNA, service, replace(service, spec=spec))

    for principal in (CLUSTER_PRINCIPAL, DEPLOYER_PRINCIPAL):
        with denied("only admins"):
            roll_back(principal)


def test_deferred_step_is_denied_after_its_author_becomes_a_viewer() -> None:
    step = begin(SHOP, replace(ANNA, role=UserRole.VIEWER))
    with denied("has been removed"):
        writes.check_deferred_step(step, step, UPDATING, CALLER, rollback=False)


def test_only_the_rollback_of_a_committed_release_requires_an_existing_author() -> None:
    step = begin(SHOP)
    step.create(make_service(WEB))
    writes.check_deferred_step(step, begin(SHOP), UPDATING, CALLER, rollback=True)
    committed = make_release(replace(UPDATING.status, state=UpdateState.COMPLETED))
    with denied("has been removed"):
        writes.check_deferred_step(step, begin(SHOP), committed, CALLER, rollback=True)


@pytest.mark.parametrize(
    ("method", "message", "reason"),
    [
        ("UpdateCluster", None, "only admins"),
        ("RemoveStack", RemoveRequest(request_id="r", ref="bank"), "stack 'bank'"),
        ("CreateVolume", CreateVolumeRequest(request_id="r", name="bank_data"), "of stack 'bank'"),
        # The message is truncated, but the call must still be denied.
        ("DeployStack", DeployStackRequest(request_id="r", spec=StackSpec(name="x" * 2000)), "xxx"),
    ],
)
def test_target_outside_the_scope_is_denied(method: str, message: object, reason: str) -> None:
    tx = begin(ANNA, BANK, make_volume("bank_data", "bank"))
    with denied(reason):
        targets.check_targets(tx, CALLER, f"skep.v1.Control/{method}", message)


@pytest.mark.parametrize(
    ("stack", "fields", "is_inherited"),
    [
        ("shop", {"is_removing": True}, True),
        ("shop", {"handover": ServiceHandover(successors=(Successor(name="shop_web"),))}, True),
        ("shop", {}, False),
        ("bank", {"is_removing": True}, False),
    ],
)
def test_port_is_inherited_only_from_a_replaced_service_of_the_same_stack(
    stack: str, fields: dict[str, Any], is_inherited: bool
) -> None:
    tx = begin(SHOP, BANK, make_service(make_spec("old", ports=PORTS), stack, **fields))
    service = make_service(replace(WEB, ports=PORTS))
    if is_inherited:
        check_ports(tx, ANNA, None, service)
    else:
        with denied("cannot publish port 8080"):
            check_ports(tx, ANNA, None, service)


def test_port_of_a_job_is_inherited_only_from_an_authorized_revision() -> None:
    job = make_spec("shop_job", ports=PORTS, mode=ServiceMode.REPLICATED_JOB)

    def publish(*, is_checked: bool) -> None:
        revision = make_stack_revision(make_stack("shop", job), is_checked=is_checked)
        tx = begin(replace(SHOP, revision=2), revision)
        check_ports(tx, ANNA, None, make_service(replace(WEB, ports=PORTS)))

    publish(is_checked=True)
    with denied("cannot publish port 8080"):
        publish(is_checked=False)


def make_offer(offer: str) -> Stack:
    return make_stack(spec=StackSpec(name="shop", preview_allow=(offer,)))


@pytest.mark.parametrize("offer", ["volume:shop_{{.Node.ID}}", "bind:shop_data", "secret:bank_key"])
def test_deployer_cannot_offer_what_the_stack_may_not_own(offer: str) -> None:
    with denied("only admins may offer"):
        check_offers(ANNA, None, make_offer(offer))


def test_deployer_of_all_stacks_can_offer_secrets_but_not_host_paths() -> None:
    user = replace(ANNA, stacks=())
    check_offers(user, None, make_offer("secret:bank_key"))
    with denied("only admins may offer"):
        check_offers(user, None, make_offer("bind:/srv"))


@pytest.mark.parametrize(
    ("name", "image", "is_offered"),
    [
        ("shop-pr", "shop/web", True),
        ("shop-other", "shop/web", False),
        ("shop-pr", "bank/web", False),
    ],
)
def test_preview_may_use_only_the_images_of_the_stack_that_offers_them(
    name: str, image: str, is_offered: bool
) -> None:
    tx = begin(replace(ANNA, stacks=("shop-*",)), make_offer(f"image:{image}"))
    spec = make_spec(f"{name}_web", image=f"{BUILTIN_REGISTRY}/{image}@sha256:{'a' * 64}")
    request = DeployStackRequest(
        request_id="r",
        spec=StackSpec(name=name, services=(spec,)),
        preview=PreviewSpec(stack="shop", name="pr"),
    )
    with nullcontext() if is_offered else denied("cannot access image"):
        targets.check_targets(tx, CALLER, "skep.v1.Control/DeployStack", request)


@pytest.mark.parametrize(("stack", "is_visible"), [("shop", True), ("bank", False)])
def test_digests_in_a_secret_are_visible_only_to_its_stack(stack: str, is_visible: bool) -> None:
    secret = SecretView(id="s", name="key", stack=stack)
    assert (Redactor(begin(ANNA), CALLER).get_access(secret) is Access.FULL) is is_visible


def test_removed_user_sees_no_digests() -> None:
    redactor = Redactor(begin(SHOP), CALLER)
    assert redactor.get_access(SHOP) is Access.PUBLIC
    assert redactor.get_access(SecretView(id="s", name="key", stack="shop")) is Access.PUBLIC


@pytest.mark.parametrize(
    ("service", "at_s", "text"),
    [("shop_web", 0, "output"), ("shop_web", -1, "crash"), ("removed", 0, "crash")],
    ids=["own service", "earlier service with the same name", "removed service"],
)
def test_annotation_of_a_former_service_is_redacted(service: str, at_s: int, text: str) -> None:
    redactor = Redactor(begin(ANNA, SHOP, make_service(WEB)), CALLER)
    annotation = Annotation(at_s=at_s, kind="crash", text=quote("output", "crash"), service=service)
    assert reveal(redactor.apply(annotation).text) == text


def test_stack_that_exists_only_as_a_label_owns_its_name_prefix() -> None:
    spec = make_spec("bank_web", labels=((STACK_LABEL, "bank"),))
    tx = begin(SHOP, replace(make_service(spec), stack_id=None))
    with denied("has the prefix of stack 'bank'"):
        permissions.check_service(tx, ANNA, None, make_service(make_spec("bank_db")))


def test_size_limits_apply_to_a_spec_that_is_only_stored_in_a_preview() -> None:
    preview = make_stack(expires_at_ns=1)
    oversized = with_value(WEB, "task.placement.constraints", ("node.role==worker",) * 33)
    tx = begin(preview, make_service(WEB))
    tx.update(make_stack("shop", oversized, expires_at_ns=1))
    with denied("has 33 items"):
        writes.check_writes(tx, None, None)


DISGUISED = f"docker.io/{BUILTIN_REGISTRY}/bank/web:1"


@pytest.mark.parametrize(
    ("path", "value"),
    [
        ("image", DISGUISED),
        ("pre_start", (Hook(command=("id",), image=DISGUISED),)),
        ("mounts", (Mount(kind=MountKind.IMAGE, source=DISGUISED, target="/image"),)),
    ],
)
def test_image_cannot_disguise_its_registry(path: str, value: object) -> None:
    web = with_value(deployers.spec("shop_web"), f"task.run.{path}", value)
    with pytest.raises((CallError, Rejected), match="is a registry"):
        deployers.World().deploy(web)
