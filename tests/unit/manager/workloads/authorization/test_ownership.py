"""No request can create the ownership that authorizes it, or that a later request would trust."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from skep.domain.base import pairs, replace
from skep.domain.messages.control import (
    CreateNetworkRequest,
    CreateServiceRequest,
    DeployStackRequest,
    RollbackServiceRequest,
)
from skep.domain.messages.files import CreateConfigRequest, CreateSecretRequest
from skep.domain.project import part_name
from skep.domain.rows.objects import Cluster, Volume
from skep.domain.rows.users import User
from skep.domain.spec.service import NetworkSpec, StackSpec
from skep.domain.spec.stacklabel import STACK_LABEL
from skep.domain.spec.storage import SHARED, ConfigSpec, Mount, ProjectMount, SecretSpec
from skep.errors import CallError, Code
from skep.manager.api.control.core.services import create_service, rollback_service, update_service
from skep.manager.api.control.core.stacks import deploy_stack
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.authorization.core import permissions, writes
from skep.manager.workloads.authorization.core.naming import check_name
from skep.manager.workloads.authorization.core.ownership import Owners
from skep.manager.workloads.resources.core import quotas
from skep.manager.workloads.resources.core.files import create_config, create_secret
from skep.manager.workloads.resources.core.networks import create_network
from tests.unit.manager.api.control.deployers import ANNA, World, deployment, spec, update_request
from tests.unit.manager.states import begin, make_mount, make_service, make_stack, make_volume

SHOP = replace(ANNA, stacks=("shop",))
PROJECT = ProjectMount(path="data", root="data")


def mounting(stack: str, *mounts: Mount, external: tuple[str, ...] = ()) -> DeployStackRequest:
    services = (spec(f"{stack}_db", mounts=mounts),)
    stack_spec = StackSpec(name=stack, services=services, external_volumes=external)
    return DeployStackRequest(request_id="r", spec=stack_spec)


def write(
    world: World, mutation: Callable[..., Any], request: Any, user: User | None = None
) -> None:
    """Make a call with all checks, by default as an admin."""

    def run(tx: Transaction) -> None:
        world.call(mutation, tx, request)
        writes.check_writes(
            tx, user, None if user is None else quotas.count_usage(world.tables, user)
        )

    world.transact(run)


def add(world: World, volume: Volume) -> None:
    world.transact(lambda tx: tx.create(volume))


@pytest.mark.slow
@pytest.mark.parametrize("source", ["legacy_pgdata", "hr_data", "pgdata", "shop-ops_data"])
@pytest.mark.parametrize("fields", [{"project": PROJECT}, {"driver": SHARED}])
def test_deploy_cannot_create_the_row_that_authorizes_its_mount(
    source: str, fields: dict[str, Any]
) -> None:
    world = World()
    request = mounting("shop", make_mount(source, **fields))
    assert "use a name that starts with 'shop_'" in world.expect_denied(deploy_stack, request)
    world.as_user(deploy_stack, mounting("shop", make_mount(f"shop_{source}", **fields)))
    assert [row.name for row in world.tables.all(Volume)] == [f"shop_{source}"]


def test_spec_and_new_row_are_each_checked_without_the_other() -> None:
    tx = begin(make_stack())
    tx.create(make_volume("hr_data"))
    with pytest.raises(CallError, match="the name of volume 'hr_data'"):
        permissions.check_writes(tx, ANNA)
    service = make_service(spec("shop_db", mounts=(make_mount("hr_data"),)))
    with pytest.raises(CallError, match="may already contain other users' data"):
        permissions.check_service(tx, ANNA, None, service)


def test_new_row_of_an_unlisted_kind_is_denied() -> None:
    with pytest.raises(CallError, match="only admins may create a cluster"):
        check_name(replace(ANNA, stacks=()), Cluster(id="c"), Owners(begin()))


def list_creations(name: str, label: str = "") -> list[tuple[Callable[..., Any], Any]]:
    labels = pairs({STACK_LABEL: label} if label else {})
    config = ConfigSpec(name=name, data=b"x", labels=labels)
    secret = SecretSpec(name=name, data=b"x", labels=labels)
    networks = StackSpec(name="shop", networks=(NetworkSpec(name=name, labels=labels),))
    return [
        (create_config, CreateConfigRequest(request_id="r", spec=config, stack="shop")),
        (create_secret, CreateSecretRequest(request_id="r", spec=secret, stack="shop")),
        (deploy_stack, DeployStackRequest(request_id="r", spec=networks)),
        (deploy_stack, deployment("shop", replace(spec(name), labels=labels))),
    ]


def test_names_and_labels_of_a_stack_that_does_not_exist_yet_are_reserved() -> None:
    world = World()
    for mutation, request in list_creations("hr_default"):
        assert "reserved for a stack named 'hr'" in world.expect_denied(mutation, request)
    for mutation, request in list_creations("plain", label="hr"):
        assert "of stack 'hr': remove the label" in world.expect_denied(mutation, request)
    for mutation, request in list_creations("plain", label="shop"):
        world.as_user(mutation, request)
    network = NetworkSpec(name="hr_default", labels=((STACK_LABEL, "shop"),))
    world.expect_denied(create_network, CreateNetworkRequest(request_id="r", spec=network))


def test_stack_with_a_long_name_can_upload_the_content_of_its_mounts() -> None:
    stack = "shop-" + "x" * 40
    secret = SecretSpec(name=part_name(stack, "conf", 1), data=b"x")
    request = CreateSecretRequest(request_id="r", spec=secret, stack=stack)
    World().as_user(create_secret, request, replace(ANNA, stacks=(stack,)))


@pytest.mark.parametrize(
    ("first", "second", "has_row"),
    [
        ("shop_eu_data", "shop_eu_data", True),
        ("shop_eu_data", "shop_eu_data", False),
        ("shop_{{.Service.Labels.v}}", "shop_eu_data", False),
        ("shop_{{.Service.Labels.v}}", "shop_eu_data-{{.Task.Slot}}", False),
        ("shop_eu_data-1", "{{.Stack.Name}}_data-{{.Task.Slot}}", True),
        ("shop_eu_data-1", "shop_eu_data-{{.Task.Slot}}", False),
    ],
)
def test_later_stack_with_a_nested_name_does_not_use_a_volume_silently(
    first: str, second: str, has_row: bool
) -> None:
    world = World()
    write(world, deploy_stack, mounting("shop", make_mount(first)), SHOP)
    if has_row:
        add(world, make_volume(first))
    mount = make_mount(second, is_read_only=True)
    with pytest.raises(CallError, match="belongs to stack 'shop', which can read"):
        write(world, deploy_stack, mounting("shop_eu", mount))
    declared = mounting("shop_eu", mount, external=(second,))
    with pytest.raises(CallError, match="belongs to stack 'shop'") as caught:
        write(world, deploy_stack, declared, replace(ANNA, stacks=("shop_eu",)))
    assert caught.value.code is Code.PERMISSION_DENIED
    write(world, deploy_stack, declared)


@pytest.mark.parametrize("first", ["shop_{{.Task.Slot}}", "shop_data-{{.Task.Slot}}", "shop_data"])
def test_nested_stacks_can_have_separate_volumes(first: str) -> None:
    world = World()
    write(world, deploy_stack, mounting("shop", make_mount(first)))
    for source in ("shop_eu_data", "shop_eu_data-{{.Task.Slot}}"):
        write(world, deploy_stack, mounting("shop_eu", make_mount(source)))


def test_volume_stays_with_its_stack_when_a_nested_stack_appears() -> None:
    world = World()
    add(world, make_volume("shop_eu_data"))
    world.deploy(spec("shop_eu_web"), name="shop_eu")
    world.as_user(deploy_stack, mounting("shop", make_mount("shop_eu_data")), SHOP)


def test_volume_with_the_prefix_of_another_stack_is_not_given_to_its_first_user() -> None:
    world, lent = World(), make_volume("bank_data")
    add(world, lent)
    world.expect_denied(deploy_stack, mounting("shop", make_mount(lent.name)))
    with pytest.raises(CallError, match="may belong to 'bank'"):
        permissions.check_volume(world.tables, ANNA, lent)


def test_file_must_keep_declaring_the_volume_of_another_stack() -> None:
    world, mount = World(), make_mount("media", is_read_only=True)
    add(world, make_volume("media"))
    for _ in range(2):
        with pytest.raises(CallError, match="'external: true'"):
            write(world, deploy_stack, mounting("hr", mount))
        write(world, deploy_stack, mounting("hr", mount, external=("media",)))
    write(world, deploy_stack, deployment("hr", spec("hr_web"), partial=True))
    write(world, update_service, update_request(spec("hr_db", mounts=(mount,), args=("2",))))


def test_without_a_file_only_a_volume_that_looks_like_the_stacks_own_is_rejected() -> None:
    world, labels = World(), ((STACK_LABEL, "shop_eu"),)
    add(world, make_volume("media"))
    add(world, make_volume("shop_eu_data"))

    def create(mount: Mount) -> None:
        service = replace(spec("shop_eu_db", mounts=(mount,)), labels=labels)
        request = CreateServiceRequest(request_id="r", spec=service, stack="shop_eu")
        write(world, create_service, request)

    for mount in (make_mount("shop_eu_data"), make_mount("media", labels=labels)):
        with pytest.raises(CallError, match="belongs to stack 'shop'"):
            create(mount)
    create(make_mount("media"))


def test_rollback_does_not_mount_a_name_that_another_stack_has_taken() -> None:
    world = World()
    write(world, deploy_stack, mounting("shop", make_mount("shop_eu_data")))
    world.complete()
    write(world, deploy_stack, mounting("shop"))
    with pytest.raises(CallError, match="belongs to stack 'shop'"):
        write(world, deploy_stack, mounting("shop_eu", make_mount("shop_eu_data")))
    world.settle_update("shop_db")
    world.complete()
    write(world, deploy_stack, mounting("shop_eu", make_mount("shop_eu_data", is_read_only=True)))
    with pytest.raises(CallError, match="belongs to stack 'shop_eu'"):
        write(world, rollback_service, RollbackServiceRequest(request_id="r", ref="shop_db"))
