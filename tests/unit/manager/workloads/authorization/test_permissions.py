"""Tests for what deployers may access, at the transaction level."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import ClusterId, VolumeId, pairs, replace
from skep.domain.identity import Caller, Identity, Role
from skep.domain.messages.control import (
    CreateNetworkRequest,
    CreateServiceRequest,
    DeployStackRequest,
)
from skep.domain.messages.files import CreateConfigRequest, CreateSecretRequest, SetRegistryRequest
from skep.domain.rows.objects import Task, Volume
from skep.domain.rows.stacks import Stack
from skep.domain.rows.users import Permissions, UserRole
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.service import NetworkSpec, NetworkUse, StackSpec
from skep.domain.spec.stacklabel import STACK_LABEL
from skep.domain.spec.storage import ConfigSpec, FileReference, Mount, MountKind, SecretSpec
from skep.errors import CallError
from skep.manager.api.control.core.services import (
    create_service,
    remove_service,
    remove_task,
    update_service,
)
from skep.manager.api.control.core.stacks import deploy_stack, remove_stack
from skep.manager.workloads.authorization.core import permissions
from skep.manager.workloads.resources.core.files import (
    create_config,
    create_secret,
    remove_registry,
    set_registry,
)
from skep.manager.workloads.resources.core.networks import create_network
from skep.manager.workloads.resources.core.volumes import remove_volume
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

# ------------------------------------------------------------------------------- ownership


def test_deployer_can_change_only_own_stacks() -> None:
    world = World()
    world.as_user(deploy_stack, deployment("shop-test", spec("shop-test_web")))
    world.as_user(deploy_stack, deployment("shop", replace(spec("shop_web"), replicas=4)))
    world.as_user(update_service, update_request(replace(spec("shop_web"), replicas=5)))
    message = world.expect_denied(
        deploy_stack, deployment("bank", replace(spec("bank_web"), replicas=4))
    )
    assert message == "deployer anna is limited to the stacks shop* and cannot access stack 'bank'"
    assert "bank" in world.expect_denied(deploy_stack, deployment("bank2", spec("bank2_web")))
    world.expect_denied(update_service, update_request(replace(spec("bank_web"), replicas=5)))
    world.expect_denied(remove_service, remove_request("bank_web"))
    world.expect_denied(remove_stack, remove_request("bank"))
    world.as_user(remove_stack, remove_request("shop"))
    assert [row.name for row in world.tables.all(Stack)] == ["bank", "shop-test"]


def test_objects_without_stack_require_access_to_all_stacks() -> None:
    world = World()
    request = CreateServiceRequest(request_id="r", spec=spec("web"))
    assert "not in a stack" in world.expect_denied(create_service, request)
    world.as_user(create_service, request, EVERYWHERE)
    world.expect_denied(remove_service, remove_request("web"))
    network = CreateNetworkRequest(request_id="r", spec=NetworkSpec(name="n"))
    assert "not in a stack" in world.expect_denied(create_network, network)
    world.as_user(create_network, network, EVERYWHERE)


def test_configs_secrets_and_volumes_belong_to_their_stack() -> None:
    world = World()
    world.transact(lambda tx: tx.create(node()))
    config = CreateConfigRequest(request_id="r", spec=ConfigSpec(name="c", data=b"x"), stack="shop")
    secret = CreateSecretRequest(request_id="r", spec=SecretSpec(name="s", data=b"x"), stack="shop")
    world.as_user(create_config, config)
    world.as_user(create_secret, secret)
    world.expect_denied(
        create_config, replace(config, spec=ConfigSpec(name="d", data=b"x"), stack="bank")
    )
    world.expect_denied(
        create_secret, replace(secret, spec=SecretSpec(name="t", data=b"x"), stack="")
    )
    for id_, stack in (("v1", "shop"), ("v2", "bank")):
        location = copy_on(node().id, f"{stack}_db", 1)
        volume = Volume(
            id=VolumeId(id_), name=f"{stack}_data", stack=stack, ledger=build_ledger(location)
        )
        world.transact(lambda tx, row=volume: tx.create(row))
    # The node deletes the files.
    assert world.as_user(remove_volume, remove_request("shop_data")).nodes == ("n1",)
    world.expect_denied(remove_volume, remove_request("bank_data"))


def test_name_with_prefix_of_another_stack_is_denied() -> None:
    """The other stack's next deployment would use the object."""
    world = World()
    config = CreateConfigRequest(
        request_id="r", spec=ConfigSpec(name="bank_conf", data=b"x"), stack="shop"
    )
    secret = CreateSecretRequest(
        request_id="r", spec=SecretSpec(name="bank_key", data=b"x"), stack="shop"
    )
    networks = StackSpec(name="shop", networks=(NetworkSpec(name="bank_net"),))
    for mutation, request in (
        (create_config, config),
        (create_secret, secret),
        (deploy_stack, DeployStackRequest(request_id="r", spec=networks)),
        (deploy_stack, deployment("shop", spec("bank_api"))),
    ):
        assert "has the prefix of stack 'bank'" in world.expect_denied(mutation, request)
    world.as_user(create_config, replace(config, spec=ConfigSpec(name="conf", data=b"x")))
    # A stack's own name may start with the name of another stack.
    longer = replace(ANNA, stacks=("bank_eu",))
    world.as_user(deploy_stack, deployment("bank_eu", spec("bank_eu_web")), longer)


def test_tasks_belong_to_stack_of_their_service() -> None:
    world = World()
    for name in ("shop_web", "bank_web"):
        service = world.service(name)
        row = replace(task(f"{name}-task"), service_id=service.id, service_name=name)
        world.transact(lambda tx, row=row: tx.create(row))
    world.as_user(remove_task, remove_request("shop_web-task"))
    assert "task 'bank_web.1' of stack 'bank'" in world.expect_denied(
        remove_task, remove_request("bank_web-task")
    )
    own_task, foreign_task = (
        world.tables.get(Task, f"{name}_web-task") for name in ("shop", "bank")
    )
    assert own_task is not None
    assert foreign_task is not None
    permissions.check_rows(world.tables, ANNA, [own_task])
    permissions.check_exec(world.tables, ANNA, own_task)
    with pytest.raises(CallError, match="bank"):
        permissions.check_rows(world.tables, ANNA, [foreign_task])
    permissions.check_rows(world.tables, ANNA, [world.service("shop_web"), own_task])


def test_log_access_is_checked_even_without_tasks() -> None:
    world = World()
    with pytest.raises(CallError, match="service 'bank_web' of stack 'bank'"):
        permissions.check_rows(world.tables, ANNA, [world.service("bank_web")])
    bank, shop = (world.tables.named(Stack, name) for name in ("bank", "shop"))
    assert bank is not None
    assert shop is not None
    permissions.check_rows(world.tables, ANNA, [shop])
    with pytest.raises(CallError, match="stack 'bank'"):
        permissions.check_rows(world.tables, ANNA, [shop, bank])


def test_docker_stack_label_determines_ownership() -> None:
    world = World()

    def stack_label(stack: str) -> tuple[tuple[str, str], ...]:
        return pairs({STACK_LABEL: stack})

    def network(stack: str) -> CreateNetworkRequest:
        network_spec = NetworkSpec(name=f"{stack}_default", labels=stack_label(stack))
        return CreateNetworkRequest(request_id="r", spec=network_spec)

    def service_request(stack: str, network: str, volume: str) -> CreateServiceRequest:
        mount = Mount(kind=MountKind.VOLUME, source=volume, target="/data")
        service = replace(spec(f"{stack}_api", mounts=(mount,)), labels=stack_label(stack))
        joined = replace(service.task, networks=(NetworkUse(network=network),))
        return CreateServiceRequest(request_id="r", spec=replace(service, task=joined))

    world.as_user(create_network, network("shop2"))
    world.expect_denied(create_network, network("bank2"))
    world.transact(lambda tx: create_network(tx, network("bank2"), world.new_id))
    world.transact(
        lambda tx: create_service(tx, service_request("bank2", "bank2_default", "x"), world.new_id)
    )
    world.as_user(create_service, service_request("shop2", "shop2_default", "shop2_data"))
    world.expect_denied(create_service, service_request("bank3", "shop2_default", "bank3_data"))
    assert "network 'bank2_default' of stack 'bank2'" in world.expect_denied(
        create_service, service_request("shop3", "bank2_default", "shop3_data")
    )
    assert "may belong to stack 'bank2'" in world.expect_denied(
        create_service, service_request("shop3", "shop2_default", "bank2_data")
    )
    # Changing the label cannot move a service into or out of a stack.
    own_spec = world.service("shop2_api").spec
    for labels in ((), stack_label("bank2")):
        world.expect_denied(update_service, update_request(replace(own_spec, labels=labels)))
    relabeled = replace(world.service("bank2_api").spec, labels=stack_label("shop2"))
    world.expect_denied(update_service, update_request(relabeled))
    world.as_user(remove_service, remove_request("shop2_api"))


# ------------------------------------------------------------------------------- references


def test_service_cannot_use_objects_of_another_stack() -> None:
    world = World()
    for stack in ("shop", "bank", ""):
        name = stack or "all"
        config = CreateConfigRequest(
            request_id="r", spec=ConfigSpec(name=name, data=b"x"), stack=stack
        )
        secret = SecretSpec(name=name, data=b"x")
        world.transact(lambda tx, request=config: create_config(tx, request, world.new_id))
        request = CreateSecretRequest(request_id="r", spec=secret, stack=stack)
        world.transact(lambda tx, request=request: create_secret(tx, request, world.new_id))
    volume: Any = Volume(id="v", name="bank_data", stack="bank")  # type: ignore[arg-type]
    world.transact(lambda tx: tx.create(volume))
    shared = CreateNetworkRequest(request_id="r", spec=NetworkSpec(name="public"))
    world.transact(lambda tx: create_network(tx, shared, world.new_id))

    def use(**run: Any) -> DeployStackRequest:
        return deployment("shop", spec("shop_web", **run))

    world.as_user(
        deploy_stack, use(configs=(FileReference(name="shop"), FileReference(name="all")))
    )
    world.as_user(deploy_stack, use(secrets=(FileReference(name="shop"),)))
    assert "config 'bank'" in world.expect_denied(
        deploy_stack, use(configs=(FileReference(name="bank"),))
    )
    assert "secret 'bank'" in world.expect_denied(
        deploy_stack, use(secrets=(FileReference(name="bank"),))
    )
    assert "secret 'all'" in world.expect_denied(
        deploy_stack, use(secrets=(FileReference(name="all"),))
    )
    mount = Mount(kind=MountKind.VOLUME, source="bank_data", target="/data")
    assert "volume 'bank_data'" in world.expect_denied(deploy_stack, use(mounts=(mount,)))
    web = spec("shop_web")
    joined = replace(web, task=replace(web.task, networks=(NetworkUse(network="public"),)))
    world.as_user(deploy_stack, deployment("shop", joined))


@pytest.mark.slow
@pytest.mark.parametrize(
    "source",
    [
        "bank_data",
        "{{.Service.Labels.none}}bank_data",
        "{{if .Service.Name}}bank_data{{end}}",
        "{{.Service.Labels.name}}",
        'bank_ {{- "data"}}',
    ],
)
@pytest.mark.parametrize("is_on_record", [True, False])
def test_templates_and_unrecorded_volumes_do_not_expose_other_stacks(
    source: str, is_on_record: bool
) -> None:
    world = World()
    if is_on_record:
        volume: Any = Volume(id="v", name="bank_data", stack="bank")  # type: ignore[arg-type]
        world.transact(lambda tx: tx.create(volume))
    mount = Mount(kind=MountKind.VOLUME, source=source, target="/data")
    request = deployment("shop", spec("shop_web", mounts=(mount,)))
    assert "bank" in world.expect_denied(deploy_stack, request)
    for own_source in ("shop_{{.Service.Labels.name}}", "{{.Stack.Name}}_{{.Task.Slot}}", ""):
        own_mount = replace(mount, source=own_source)
        world.as_user(deploy_stack, deployment("shop", spec("shop_web", mounts=(own_mount,))))


def test_deployer_cannot_claim_unrecorded_volume() -> None:
    """Nodes still have the volumes of removed stacks, and volumes created directly with Docker."""
    world = World()

    def using(source: str) -> DeployStackRequest:
        mount = Mount(kind=MountKind.VOLUME, source=source, target="/data")
        return deployment("shop", spec("shop_web", mounts=(mount,)))

    for source in ("gone_data", "data"):
        assert "use a name that starts with 'shop_'" in world.expect_denied(
            deploy_stack, using(source)
        )
    recorded: Any = Volume(id="v", name="data", stack="shop")  # type: ignore[arg-type]
    world.transact(lambda tx: tx.create(recorded))
    world.as_user(deploy_stack, using("data"))
    # If another stack's name starts with hers, volumes with the longer prefix belong to that stack.
    world.deploy(spec("shop_bank_web"), name="shop_bank")
    shop_only = replace(ANNA, stacks=("shop",))
    world.as_user(deploy_stack, using("shop_data"), shop_only)
    assert "to stack 'shop_bank'" in world.expect_denied(
        deploy_stack, using("shop_bank_data"), shop_only
    )
    world.as_user(deploy_stack, using("shop_bank_data"))


def test_deployer_can_set_registry_credentials_only_for_own_stacks() -> None:
    world = World()

    def login(name: str) -> SetRegistryRequest:
        return SetRegistryRequest(request_id="r", name=name, username="anna", password="p")

    for name in ("shop@r.io", "shop*@r.io", "shop-new@docker.io"):
        world.as_user(set_registry, login(name))
    # Her pattern matches one character, so `shop*` credentials would cover other stacks too.
    single_char_user = replace(ANNA, stacks=("shop?",))
    for name, user in (
        ("r.io", ANNA),
        ("bank@r.io", ANNA),
        ("*@r.io", ANNA),
        ("shop*@q.io", single_char_user),
    ):
        assert "limited to the stacks" in world.expect_denied(set_registry, login(name), user)
    # Cluster-wide credentials are admin-only, regardless of the deployer's stacks.
    world.expect_denied(set_registry, login("r.io"), EVERYWHERE)
    world.transact(lambda tx: set_registry(tx, login("r.io"), world.new_id))
    world.expect_denied(remove_registry, remove_request("r.io"))
    world.as_user(remove_registry, remove_request("shop@r.io"))


# ------------------------------------------------------------------------------- limited users


def caller(role: Role, name: str) -> Caller:
    identity = Identity(cluster_id=ClusterId("c1"), role=role, name=name)
    return Caller(identity=identity, serial="1", expires_at_ns=1)


def test_users_can_query_their_permissions() -> None:
    world = World()
    for user in (ANNA, replace(ANNA, id="vera", role=UserRole.VIEWER)):
        world.transact(lambda tx, user=user: tx.create(user))
    world.update(spec("shop_web", container=ContainerSpec(is_privileged=True)))
    world.settle_update("shop_web")
    anna, vera = caller(Role.DEPLOYER, "anna"), caller(Role.VIEWER, "vera")

    def permissions_for(who: Caller | None, name: str) -> Permissions:
        return permissions.service_permissions(world.tables, who, world.service(name))

    everything = Permissions(can_read_logs=True, revisions=(1, 2), exec_revisions=(1, 2))
    assert (
        permissions_for(None, "shop_web")
        == permissions_for(caller(Role.ADMIN, "root"), "shop_web")
        == everything
    )
    locked = permissions_for(anna, "shop_web")
    assert (locked.can_read_logs, locked.revisions, locked.exec_revisions) == (True, (), ())
    assert "read-only" in locked.denial_reason
    assert "read-only" in permissions.stack_permissions(world.tables, anna, "shop").denial_reason
    world.update(spec("shop_web"))
    world.settle_update("shop_web")
    # The second revision is privileged.
    own = Permissions(can_read_logs=True, revisions=(1, 3), exec_revisions=(1,))
    assert permissions_for(anna, "shop_web") == own
    limits = "deployer anna is limited to the stacks shop* and cannot access service 'bank_web' of"
    assert permissions_for(anna, "bank_web") == Permissions(denial_reason=f"{limits} stack 'bank'")
    viewer_permissions = permissions_for(vera, "shop_web")
    assert (viewer_permissions.can_read_logs, viewer_permissions.revisions) == (True, ())
    assert "permission denied for viewer vera" in viewer_permissions.denial_reason
    assert not permissions_for(vera, "bank_web").can_read_logs

    def stack_denial(who: Caller, name: str) -> str:
        return permissions.stack_permissions(world.tables, who, name).denial_reason

    assert stack_denial(anna, "shop-new") == ""
    assert "cannot access stack 'bank'" in stack_denial(anna, "bank")
    assert "permission denied for viewer vera" in stack_denial(vera, "shop")


def test_admins_managers_and_internal_calls_are_not_limited() -> None:
    world = World()
    world.transact(lambda tx: tx.create(ANNA))
    assert permissions.limited_user(world.tables, None) is None
    assert permissions.limited_user(world.tables, caller(Role.ADMIN, "root")) is None
    assert permissions.limited_user(world.tables, caller(Role.MANAGER, "n1")) is None
    user = permissions.limited_user(world.tables, caller(Role.DEPLOYER, "anna"))
    assert user is not None
    assert user.stacks == ("shop*",)
    with pytest.raises(CallError, match="user 'bob' no longer exists"):
        permissions.limited_user(world.tables, caller(Role.DEPLOYER, "bob"))
