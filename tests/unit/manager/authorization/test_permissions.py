"""What deployers may touch, as the transactions see it."""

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
from skep.domain.rows.objects import Task, Volume, VolumeLocation
from skep.domain.rows.stacks import Stack
from skep.domain.rows.users import Permissions, UserRole
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.service import NetworkSpec, NetworkUse, StackSpec
from skep.domain.spec.stacklabel import STACK_LABEL
from skep.domain.spec.storage import ConfigSpec, FileReference, Mount, MountKind, SecretSpec
from skep.errors import CallError
from skep.manager.authorization.core import permissions
from skep.manager.control.core.services import (
    create_service,
    remove_service,
    remove_task,
    update_service,
)
from skep.manager.control.core.stacks import deploy_stack, remove_stack
from skep.manager.resources.core.files import (
    create_config,
    create_secret,
    remove_registry,
    set_registry,
)
from skep.manager.resources.core.networks import create_network
from skep.manager.resources.core.volumes import remove_volume
from tests.unit.manager.build import node, task
from tests.unit.manager.control.deployers import (
    ANNA,
    EVERYWHERE,
    World,
    deployment,
    named,
    spec,
    updated,
)

# ------------------------------------------------------------------------------- whose it is


def test_a_deployer_changes_his_stacks_and_no_others() -> None:
    world = World()
    world.as_user(deploy_stack, deployment("shop-test", spec("shop-test_web")))
    world.as_user(deploy_stack, deployment("shop", replace(spec("shop_web"), replicas=4)))
    world.as_user(update_service, updated(replace(spec("shop_web"), replicas=5)))
    message = world.refused(deploy_stack, deployment("bank", replace(spec("bank_web"), replicas=4)))
    assert message == "deployer anna is limited to the stacks shop* and cannot access stack 'bank'"
    assert "bank" in world.refused(deploy_stack, deployment("bank2", spec("bank2_web")))
    world.refused(update_service, updated(replace(spec("bank_web"), replicas=5)))
    world.refused(remove_service, named("bank_web"))
    world.refused(remove_stack, named("bank"))
    world.as_user(remove_stack, named("shop"))
    assert [row.name for row in world.tables.all(Stack)] == ["bank", "shop-test"]


def test_what_is_of_no_stack_is_for_those_who_have_all() -> None:
    world = World()
    request = CreateServiceRequest(request_id="r", spec=spec("web"))
    assert "not in a stack" in world.refused(create_service, request)
    world.as_user(create_service, request, EVERYWHERE)
    world.refused(remove_service, named("web"))
    network = CreateNetworkRequest(request_id="r", spec=NetworkSpec(name="n"))
    assert "not in a stack" in world.refused(create_network, network)
    world.as_user(create_network, network, EVERYWHERE)


def test_configs_secrets_and_volumes_are_their_stacks() -> None:
    world = World()
    world.do(lambda tx: tx.create(node()))
    config = CreateConfigRequest(request_id="r", spec=ConfigSpec(name="c", data=b"x"), stack="shop")
    secret = CreateSecretRequest(request_id="r", spec=SecretSpec(name="s", data=b"x"), stack="shop")
    world.as_user(create_config, config)
    world.as_user(create_secret, secret)
    world.refused(
        create_config, replace(config, spec=ConfigSpec(name="d", data=b"x"), stack="bank")
    )
    world.refused(create_secret, replace(secret, spec=SecretSpec(name="t", data=b"x"), stack=""))
    for id_, stack in (("v1", "shop"), ("v2", "bank")):
        place = VolumeLocation(service_name=f"{stack}_db", slot=1, node_id=node().id)
        volume = Volume(id=VolumeId(id_), name=f"{stack}_data", stack=stack, locations=(place,))
        world.do(lambda tx, row=volume: tx.create(row))
    # The node deletes the files.
    assert world.as_user(remove_volume, named("shop_data")).nodes == ("n1",)
    world.refused(remove_volume, named("bank_data"))


def test_nothing_is_named_like_what_another_stack_will_have() -> None:
    """Its next deployment would use it."""
    world = World()
    config = CreateConfigRequest(
        request_id="r", spec=ConfigSpec(name="bank_conf", data=b"x"), stack="shop"
    )
    secret = CreateSecretRequest(
        request_id="r", spec=SecretSpec(name="bank_key", data=b"x"), stack="shop"
    )
    networks = StackSpec(name="shop", networks=(NetworkSpec(name="bank_net"),))
    for how, request in (
        (create_config, config),
        (create_secret, secret),
        (deploy_stack, DeployStackRequest(request_id="r", spec=networks)),
        (deploy_stack, deployment("shop", spec("bank_api"))),
    ):
        assert "has the prefix of stack 'bank'" in world.refused(how, request)
    world.as_user(create_config, replace(config, spec=ConfigSpec(name="conf", data=b"x")))
    # A stack whose own name begins like another one's.
    longer = replace(ANNA, stacks=("bank_eu",))
    world.as_user(deploy_stack, deployment("bank_eu", spec("bank_eu_web")), longer)


def test_tasks_are_their_services() -> None:
    world = World()
    for name in ("shop_web", "bank_web"):
        of = world.service(name)
        row = replace(task(f"{name}-task"), service_id=of.id, service_name=name)
        world.do(lambda tx, row=row: tx.create(row))
    world.as_user(remove_task, named("shop_web-task"))
    assert "task 'bank_web.1' of stack 'bank'" in world.refused(remove_task, named("bank_web-task"))
    mine, others = (world.tables.get(Task, f"{name}_web-task") for name in ("shop", "bank"))
    assert mine is not None
    assert others is not None
    permissions.check_rows(world.tables, ANNA, [mine])
    permissions.check_exec(world.tables, ANNA, mine)
    with pytest.raises(CallError, match="bank"):
        permissions.check_rows(world.tables, ANNA, [others])
    permissions.check_rows(world.tables, ANNA, [world.service("shop_web"), mine])


def test_a_service_s_output_is_its_stack_s_before_there_is_any() -> None:
    world = World()
    with pytest.raises(CallError, match="service 'bank_web' of stack 'bank'"):
        permissions.check_rows(world.tables, ANNA, [world.service("bank_web")])
    bank, shop = (world.tables.named(Stack, name) for name in ("bank", "shop"))
    assert bank is not None
    assert shop is not None
    permissions.check_rows(world.tables, ANNA, [shop])
    with pytest.raises(CallError, match="stack 'bank'"):
        permissions.check_rows(world.tables, ANNA, [shop, bank])


def test_docker_s_stacks_are_labels() -> None:
    world = World()

    def labelled(stack: str) -> tuple[tuple[str, str], ...]:
        return pairs({STACK_LABEL: stack})

    def network(stack: str) -> CreateNetworkRequest:
        wanted = NetworkSpec(name=f"{stack}_default", labels=labelled(stack))
        return CreateNetworkRequest(request_id="r", spec=wanted)

    def service_of(stack: str, network: str, volume: str) -> CreateServiceRequest:
        mount = Mount(kind=MountKind.VOLUME, source=volume, target="/data")
        of = replace(spec(f"{stack}_api", mounts=(mount,)), labels=labelled(stack))
        joined = replace(of.task, networks=(NetworkUse(network=network),))
        return CreateServiceRequest(request_id="r", spec=replace(of, task=joined))

    world.as_user(create_network, network("shop2"))
    world.refused(create_network, network("bank2"))
    world.do(lambda tx: create_network(tx, network("bank2"), world.new_id))
    world.do(lambda tx: create_service(tx, service_of("bank2", "bank2_default", "x"), world.new_id))
    world.as_user(create_service, service_of("shop2", "shop2_default", "shop2_data"))
    world.refused(create_service, service_of("bank3", "shop2_default", "bank3_data"))
    assert "network 'bank2_default' of stack 'bank2'" in world.refused(
        create_service, service_of("shop3", "bank2_default", "shop3_data")
    )
    assert "may belong to stack 'bank2'" in world.refused(
        create_service, service_of("shop3", "shop2_default", "bank2_data")
    )
    # Nobody gives away or takes what is of a stack by changing its label.
    mine = world.service("shop2_api").spec
    for other in ((), labelled("bank2")):
        world.refused(update_service, updated(replace(mine, labels=other)))
    taken = replace(world.service("bank2_api").spec, labels=labelled("shop2"))
    world.refused(update_service, updated(taken))
    world.as_user(remove_service, named("shop2_api"))


# ------------------------------------------------------------------------------- what it uses


def test_a_service_uses_nothing_that_others_keep_to_themselves() -> None:
    world = World()
    for stack in ("shop", "bank", ""):
        name = stack or "all"
        config = CreateConfigRequest(
            request_id="r", spec=ConfigSpec(name=name, data=b"x"), stack=stack
        )
        secret = SecretSpec(name=name, data=b"x")
        world.do(lambda tx, request=config: create_config(tx, request, world.new_id))
        request = CreateSecretRequest(request_id="r", spec=secret, stack=stack)
        world.do(lambda tx, request=request: create_secret(tx, request, world.new_id))
    volume: Any = Volume(id="v", name="bank_data", stack="bank")  # type: ignore[arg-type]
    world.do(lambda tx: tx.create(volume))
    shared = CreateNetworkRequest(request_id="r", spec=NetworkSpec(name="public"))
    world.do(lambda tx: create_network(tx, shared, world.new_id))

    def use(**run: Any) -> DeployStackRequest:
        return deployment("shop", spec("shop_web", **run))

    world.as_user(
        deploy_stack, use(configs=(FileReference(name="shop"), FileReference(name="all")))
    )
    world.as_user(deploy_stack, use(secrets=(FileReference(name="shop"),)))
    assert "config 'bank'" in world.refused(
        deploy_stack, use(configs=(FileReference(name="bank"),))
    )
    assert "secret 'bank'" in world.refused(
        deploy_stack, use(secrets=(FileReference(name="bank"),))
    )
    assert "secret 'all'" in world.refused(deploy_stack, use(secrets=(FileReference(name="all"),)))
    mount = Mount(kind=MountKind.VOLUME, source="bank_data", target="/data")
    assert "volume 'bank_data'" in world.refused(deploy_stack, use(mounts=(mount,)))
    of = spec("shop_web")
    joined = replace(of, task=replace(of.task, networks=(NetworkUse(network="public"),)))
    world.as_user(deploy_stack, deployment("shop", joined))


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
def test_templates_and_forgotten_volumes_are_no_way_to_others_data(
    source: str, is_on_record: bool
) -> None:
    world = World()
    if is_on_record:
        volume: Any = Volume(id="v", name="bank_data", stack="bank")  # type: ignore[arg-type]
        world.do(lambda tx: tx.create(volume))
    mount = Mount(kind=MountKind.VOLUME, source=source, target="/data")
    wanted = deployment("shop", spec("shop_web", mounts=(mount,)))
    assert "bank" in world.refused(deploy_stack, wanted)
    for own in ("shop_{{.Service.Labels.name}}", "{{.Stack.Name}}_{{.Task.Slot}}", ""):
        mine = replace(mount, source=own)
        world.as_user(deploy_stack, deployment("shop", spec("shop_web", mounts=(mine,))))


def test_files_that_no_row_knows_are_nobodys_to_take() -> None:
    """Nodes keep those of removed stacks, and have volumes that others made with Docker."""
    world = World()

    def using(source: str) -> DeployStackRequest:
        mount = Mount(kind=MountKind.VOLUME, source=source, target="/data")
        return deployment("shop", spec("shop_web", mounts=(mount,)))

    for source in ("gone_data", "data"):
        assert "use a name that starts with 'shop_'" in world.refused(deploy_stack, using(source))
    known: Any = Volume(id="v", name="data", stack="shop")  # type: ignore[arg-type]
    world.do(lambda tx: tx.create(known))
    world.as_user(deploy_stack, using("data"))
    # A stack whose name begins like hers has the volumes that begin like its own.
    world.as_user(deploy_stack, using("shop_bank_data"))
    world.deploy(spec("shop_bank_web"), name="shop_bank")
    only = replace(ANNA, stacks=("shop",))
    world.as_user(deploy_stack, using("shop_data"), only)
    assert "to stack 'shop_bank'" in world.refused(deploy_stack, using("shop_bank_data"), only)


def test_deployers_have_logins_at_registries_for_their_own_stacks() -> None:
    world = World()

    def login(name: str) -> SetRegistryRequest:
        return SetRegistryRequest(request_id="r", name=name, username="anna", password="p")

    for name in ("shop@r.io", "shop*@r.io", "shop-new@docker.io"):
        world.as_user(set_registry, login(name))
    # Hers is for one letter, and the login would be for others' stacks as well.
    one = replace(ANNA, stacks=("shop?",))
    for name, user in (("r.io", ANNA), ("bank@r.io", ANNA), ("*@r.io", ANNA), ("shop*@q.io", one)):
        assert "limited to the stacks" in world.refused(set_registry, login(name), user)
    # The cluster's is an admin's, whatever a deployer's stacks are.
    world.refused(set_registry, login("r.io"), EVERYWHERE)
    world.do(lambda tx: set_registry(tx, login("r.io"), world.new_id))
    world.refused(remove_registry, named("r.io"))
    world.as_user(remove_registry, named("shop@r.io"))


# ------------------------------------------------------------------------------- who is limited


def caller(role: Role, name: str) -> Caller:
    identity = Identity(cluster_id=ClusterId("c1"), role=role, name=name)
    return Caller(identity=identity, serial="1", expires_at_ns=1)


def test_users_learn_their_rights_before_they_are_refused() -> None:
    world = World()
    for user in (ANNA, replace(ANNA, id="vera", role=UserRole.VIEWER)):
        world.do(lambda tx, user=user: tx.create(user))
    world.update(spec("shop_web", container=ContainerSpec(is_privileged=True)))
    world.settle_update("shop_web")
    anna, vera = caller(Role.DEPLOYER, "anna"), caller(Role.VIEWER, "vera")

    def of(who: Caller | None, name: str) -> Permissions:
        return permissions.service_permissions(world.tables, who, world.service(name))

    everything = Permissions(can_read_logs=True, revisions=(1, 2), exec_revisions=(1, 2))
    assert of(None, "shop_web") == of(caller(Role.ADMIN, "root"), "shop_web") == everything
    # The second revision has its node; the first one is allowed.
    mine = Permissions(can_read_logs=True, revisions=(1,), exec_revisions=(1,))
    assert of(anna, "shop_web") == mine
    limits = "deployer anna is limited to the stacks shop* and cannot access service 'bank_web' of"
    assert of(anna, "bank_web") == Permissions(refusal=f"{limits} stack 'bank'")
    watched = of(vera, "shop_web")
    assert (watched.can_read_logs, watched.revisions) == (True, ())
    assert "permission denied for viewer vera" in watched.refusal
    assert not of(vera, "bank_web").can_read_logs

    def of_stack(who: Caller, name: str) -> str:
        return permissions.stack_permissions(world.tables, who, name).refusal

    assert of_stack(anna, "shop-new") == ""
    assert "cannot access stack 'bank'" in of_stack(anna, "bank")
    assert "permission denied for viewer vera" in of_stack(vera, "shop")


def test_admins_managers_and_the_process_itself_have_no_limits() -> None:
    world = World()
    world.do(lambda tx: tx.create(ANNA))
    assert permissions.limited_user(world.tables, None) is None
    assert permissions.limited_user(world.tables, caller(Role.ADMIN, "root")) is None
    assert permissions.limited_user(world.tables, caller(Role.MANAGER, "n1")) is None
    found = permissions.limited_user(world.tables, caller(Role.DEPLOYER, "anna"))
    assert found is not None
    assert found.stacks == ("shop*",)
    with pytest.raises(CallError, match="user 'bob' no longer exists"):
        permissions.limited_user(world.tables, caller(Role.DEPLOYER, "bob"))
