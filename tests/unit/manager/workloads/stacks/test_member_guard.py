"""Adding or removing `x-members` never separates a service from its data."""

from __future__ import annotations

import itertools
from typing import Any

import pytest

from skep.domain.base import replace
from skep.domain.messages.control import (
    CreateServiceRequest,
    DeployStackRequest,
    RemoveRequest,
    RollbackServiceRequest,
    UpdateServiceRequest,
)
from skep.domain.messages.planning import PlanStackRequest
from skep.domain.options.docker import service_from_docker, service_to_docker
from skep.domain.options.option import with_value
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import AnonymousMount, Network, Service, Task, Volume
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import DOCKER, StackSpec
from skep.errors import CallError
from skep.explain.storage import placement_notes
from skep.manager.api.control.core.planning import plan_stack
from skep.manager.api.control.core.services import create_service, rollback_service, update_service
from skep.manager.api.control.core.stacks import deploy_stack, remove_stack
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.volumes.member_data import record_writer
from skep.manager.workloads.resources.core.volumes import describe_usage, remove_volume
from skep.manager.workloads.stacks.core.releases import progress, records
from tests.support.ledger import build_ledger, copy_on
from tests.unit.manager.api.control.memorystore import fail_release
from tests.unit.manager.build import node, task
from tests.unit.manager.states import begin, make_volume
from tests.unit.stackfile.files import load

MEMBERS = "x-members: true"
THREE = "deploy: {replicas: 3}"
PER_SLOT = '{name: "shop_data-{{.Task.Slot}}"}'
KEPT = "{name: shop_data}"
HOSTNAME = 'hostname: "db-{{.Task.Slot}}"'


def parse(*keys: str, name: str = "db", mount: str = "data:/data", volume: str = "") -> StackSpec:
    settings = ", ".join(("image: db", f"volumes: ['{mount}']", *keys))
    return load(f"services: {{{name}: {{{settings}}}}}\nvolumes: {{data: {volume}}}").spec


class World:
    """The state of a cluster with three nodes and no reconcilers."""

    def __init__(self) -> None:
        nodes = (node(f"n{number}") for number in (1, 2, 3))
        self.tx = begin(*(with_value(row, "description.engines", (DOCKER,)) for row in nodes))
        self.new_id = (f"id{number}" for number in itertools.count()).__next__

    @property
    def db(self) -> Service:
        service = self.tx.named(Service, "shop_db")
        assert service is not None
        return service

    def deploy(self, spec: StackSpec, **options: Any) -> None:
        tx = Transaction(self.tx, self.tx.now_ns)
        deploy_stack(tx, DeployStackRequest(request_id="r", spec=spec, **options), self.new_id)
        self.tx = tx

    def settle(self) -> None:
        """Complete the updates that are in progress."""
        for stack in self.tx.all(Stack):
            for release in records.list_open(self.tx, stack.id):
                progress.commit(self.tx, stack, release)
        self.tx.update(replace(self.db, update=None))

    def write(self, name: str, *slots: int, on: str = "", **fields: Any) -> None:
        """Record that slots of the service have used a volume."""
        places = tuple(copy_on(on or f"n{slot}", "shop_db", slot, engine=DOCKER) for slot in slots)
        self.tx.create(make_volume(name, ledger=build_ledger(*places), **fields))
        self.settle()

    def start(self, slot: int) -> Task:
        """Create a running task of the service's current revision."""
        row = replace(
            task(self.new_id(), node_id=f"n{slot}", state=TaskState.RUNNING),
            service_id=self.db.id,
            slot=slot,
            revision=self.db.task_revision,
        )
        self.tx.create(row)
        return row

    def run_members(self) -> None:
        self.deploy(parse(MEMBERS, THREE))
        for slot in (1, 2, 3):
            self.write(f"shop_data-{slot}", slot)

    def remove_stack(self) -> None:
        record_writer(self.tx, self.db)
        self.tx.remove(Service, self.db.id)
        remove_stack(self.tx, RemoveRequest(request_id="r", ref="shop"))
        for network in list(self.tx.all(Network)):
            self.tx.remove(Network, network.id)

    def reject(self, spec: StackSpec, **options: Any) -> str:
        with pytest.raises(CallError) as caught:
            self.deploy(spec, **options)
        return str(caught.value)


@pytest.fixture
def world() -> World:
    return World()


@pytest.mark.parametrize("is_removed", [False, True])
@pytest.mark.parametrize("name", ["db", "renamed"])
def test_adding_members_requires_the_name_of_the_existing_volume(
    world: World, is_removed: bool, name: str
) -> None:
    world.deploy(parse())
    world.write("shop_data", 1)
    if is_removed:
        world.remove_stack()
    message = world.reject(parse(MEMBERS, THREE, name=name), prune=True)
    assert "in volume shop_data on n1" in message
    assert "set 'name: \"shop_data\"'" in message
    message = world.reject(parse(MEMBERS, THREE, name=name, volume=KEPT), prune=True)
    assert "first deploy x-members with 'replicas: 1'" in message
    for keys in ((), (THREE,)):
        world.deploy(parse(MEMBERS, *keys, name=name, volume=KEPT), prune=True)


STACKED = "deploy: {replicas: 3, placement: {max_replicas_per_node: 0}}"


@pytest.mark.slow
@pytest.mark.parametrize("keys", [(MEMBERS, STACKED), (THREE,)])
@pytest.mark.parametrize("keeps_data", [True, False])
def test_advice_for_a_single_member_leads_to_more_replicas(
    world: World, keys: tuple[str, ...], keeps_data: bool
) -> None:
    world.deploy(parse(HOSTNAME))
    world.write("shop_data", 1)
    world.deploy(parse(MEMBERS, HOSTNAME, volume=KEPT))
    world.settle()
    message = world.reject(parse(*keys, HOSTNAME, volume=KEPT))
    per_slot = parse(*keys, HOSTNAME, volume=PER_SLOT)
    if keeps_data:
        assert "x-members with 'max_replicas_per_node: 1'" in message
        assert "stays in volume shop_data on n1" in world.reject(per_slot)
        apart = STACKED.replace("node: 0", "node: 1")
        world.deploy(parse(MEMBERS, apart, HOSTNAME, volume=KEPT))
        [volume] = world.tx.all(Volume)
        assert [(at.slot, at.node_id) for at in volume.ledger.usable] == [(1, "n1")]
        assert [mount.source for mount in world.db.spec.task.run.mounts] == [volume.name]
    else:
        assert "put {{.Task.Slot}}" in message
        world.deploy(per_slot, accept_new_storage=True)
    assert world.db.spec.replicas == 3


def test_members_cannot_be_added_until_the_replica_with_data_is_a_member(world: World) -> None:
    world.deploy(parse())
    world.write("shop_data", 1)
    old = world.start(1)
    world.deploy(parse(MEMBERS, volume=KEPT))
    message = world.reject(parse(MEMBERS, THREE, volume=KEPT))
    assert "first finish the update that adds x-members with 'replicas: 1'" in message
    world.tx.remove(Task, old.id)
    world.start(1)
    world.deploy(parse(MEMBERS, THREE, volume=KEPT))


@pytest.mark.parametrize("volume", ["{name: all, driver: shared}", "{driver: shared}"])
def test_new_members_can_start_together_on_shared_volumes(world: World, volume: str) -> None:
    world.deploy(parse(MEMBERS, THREE, volume=volume))
    assert world.db.spec.replicas == 3


@pytest.mark.parametrize(("volume", "is_retained"), [("", True), (KEPT, False)])
def test_requested_stack_rollback_does_not_return_to_an_empty_volume(
    world: World, volume: str, is_retained: bool
) -> None:
    policy = "deploy: {update_config: {failure_action: rollback}}"
    world.deploy(parse(policy))
    world.settle()
    world.deploy(parse(MEMBERS, policy, volume=volume))
    place = copy_on("n1", "shop_db", 1)
    world.tx.create(
        make_volume("shop_data" if volume else "shop_data-1", ledger=build_ledger(place))
    )
    world.start(1)
    fail_release(world.tx, "shop", "shop_db")
    (stack,) = world.tx.all(Stack)
    assert stack.update is not None
    assert (stack.update.partial is not None) == is_retained
    assert stack.update.state.is_rollback != is_retained


def test_numbered_service_without_members_is_not_guarded(world: World) -> None:
    world.deploy(parse(HOSTNAME, volume=PER_SLOT))
    world.write("shop_data-1", 1)
    world.deploy(parse("deploy: {replicas: 5}", HOSTNAME, volume=PER_SLOT))
    world.deploy(parse("hostname: other"), accept_new_storage=True)
    assert world.db.spec.task.placement.max_replicas_per_node is None


def test_members_can_be_added_before_there_is_data(world: World) -> None:
    world.deploy(parse())
    world.deploy(parse(MEMBERS, THREE))
    assert world.db.spec.has_members


@pytest.mark.parametrize("is_removed", [False, True])
@pytest.mark.parametrize(
    ("mount", "name", "fields", "advice"),
    [
        ("/var/db:/data", "/var/db", {"driver": "bind"}, "mount /var/db "),
        (
            "/data",
            "shop_db_data-1f2e3d4c",
            {"anonymous": AnonymousMount(target="/data", services=("shop_db",), slot=1)},
            "set 'name: \"shop_db_data-1f2e3d4c\"'",
        ),
    ],
)
def test_other_storage_is_not_replaced_with_member_volumes(
    world: World, is_removed: bool, mount: str, name: str, fields: dict[str, Any], advice: str
) -> None:
    world.deploy(parse(mount=mount))
    world.write(name, 1, **fields)
    if is_removed:
        world.remove_stack()
    assert advice in world.reject(parse(MEMBERS))


@pytest.mark.parametrize("is_removed", [False, True])
def test_shared_volume_must_be_copied(world: World, is_removed: bool) -> None:
    world.deploy(parse(volume="{driver: shared}"))
    if is_removed:
        world.remove_stack()
    message = world.reject(parse(MEMBERS, volume="{driver: shared}"))
    assert "skep volume import shop_data-1 data.tar" in message


@pytest.mark.slow
@pytest.mark.parametrize("is_removed", [False, True])
@pytest.mark.parametrize("name", ["db", "renamed"])
def test_removing_members_requires_their_volume_names_and_hostnames(
    world: World, is_removed: bool, name: str
) -> None:
    world.run_members()
    if is_removed:
        world.remove_stack()
    message = world.reject(parse(THREE, HOSTNAME, name=name), prune=True)
    assert "set 'name: \"shop_data-{{.Task.Slot}}\"'" in message
    message = world.reject(parse(THREE, name=name, volume=PER_SLOT), prune=True)
    assert f"set '{HOSTNAME}'" in message
    world.deploy(parse(THREE, HOSTNAME, name=name, volume=PER_SLOT), prune=True)


@pytest.mark.parametrize("is_removed", [False, True])
def test_renamed_members_must_keep_their_hostnames(world: World, is_removed: bool) -> None:
    world.run_members()
    if is_removed:
        world.remove_stack()
    message = world.reject(parse(MEMBERS, THREE, name="pg"), prune=True)
    assert "written with the hostname db-1, which would become pg-1" in message
    world.deploy(parse(MEMBERS, THREE, HOSTNAME, name="pg"), prune=True)


def test_renamed_members_with_another_image_are_guarded(world: World) -> None:
    world.run_members()
    spec = parse(THREE, name="pg")
    spec = replace(spec, services=(with_value(spec.services[0], "task.run.image", "pg"),))
    assert "stays in volume shop_data-1" in world.reject(spec, prune=True)


def test_shared_volumes_of_removed_members_are_guarded(world: World) -> None:
    world.deploy(parse(MEMBERS, volume="{driver: shared}"))
    world.write("shop_data-1", driver="shared")
    world.remove_stack()
    assert "left in volume shop_data-1" in world.reject(parse(MEMBERS, volume="{name: other}"))
    world.deploy(parse(MEMBERS, volume="{driver: shared}"))


def test_removed_members_can_be_deployed_again(world: World) -> None:
    world.run_members()
    world.remove_stack()
    world.deploy(parse(MEMBERS, THREE))


@pytest.mark.parametrize("is_removed", [False, True])
def test_default_hostname_does_not_replace_an_explicit_one(world: World, is_removed: bool) -> None:
    world.deploy(parse("hostname: rabbit"))
    world.write("shop_data", 1)
    if is_removed:
        world.remove_stack()
    assert "hostname rabbit" in world.reject(parse(MEMBERS, volume="{name: shop_data}"))


def test_hostname_can_be_changed_without_members(world: World) -> None:
    world.run_members()
    other = 'hostname: "node-{{.Task.Slot}}"'
    assert "would become node-1" in world.reject(parse(MEMBERS, THREE, other))
    for keys in ((HOSTNAME,), (other,), (other, MEMBERS)):
        world.deploy(parse(THREE, *keys, volume=PER_SLOT))
        world.settle()


def test_rollback_across_the_addition_is_allowed_only_until_it_completes(world: World) -> None:
    before = parse()
    world.deploy(before)
    world.write("shop_data", 1)
    members = parse(MEMBERS, volume="{name: shop_data}")
    request = RollbackServiceRequest(request_id="r", ref="shop_db")
    world.deploy(members)
    rollback_service(world.tx, request)
    world.settle()
    world.deploy(members)
    world.settle()
    with pytest.raises(CallError, match="written with the hostname db-1"):
        rollback_service(world.tx, request)
    assert "hostname db-1" in world.reject(before, rollback=True)


def test_rollback_does_not_return_to_an_empty_volume(world: World) -> None:
    world.deploy(parse())
    world.run_members()
    with pytest.raises(CallError, match="stays in volume shop_data-1, shop_data-2"):
        rollback_service(world.tx, RollbackServiceRequest(request_id="r", ref="shop_db"))


def test_service_api_and_docker_api_are_guarded(world: World) -> None:
    world.run_members()
    (plain,) = parse(THREE).services
    spec = service_from_docker(service_to_docker(plain), world.db.spec)
    assert spec.has_members
    request = UpdateServiceRequest(
        request_id="r", ref="shop_db", spec=spec, version=world.db.version
    )
    with pytest.raises(CallError, match="stays in volume shop_data-1"):
        update_service(Transaction(world.tx, 0), request, world.new_id)
    world.remove_stack()
    plain = with_value(plain, "task.networks", ())
    create = CreateServiceRequest(request_id="r", spec=plain, stack="shop")
    with pytest.raises(CallError, match=r"left in volume shop_data-1.*remove those volumes"):
        create_service(Transaction(world.tx, 0), create, world.new_id)
    for slot in (1, 2, 3):
        remove_volume(world.tx, RemoveRequest(request_id="r", ref=f"shop_data-{slot}"))
    create_service(Transaction(world.tx, 0), create, world.new_id)


def test_created_members_do_not_leave_data_behind(world: World) -> None:
    world.deploy(parse())
    world.write("shop_data", 1)
    world.remove_stack()
    spec = with_value(parse(MEMBERS).services[0], "task.networks", ())
    with pytest.raises(CallError, match="left in volume shop_data on n1"):
        create_service(world.tx, CreateServiceRequest(request_id="r", spec=spec), world.new_id)


def test_created_service_without_members_only_gets_a_warning(world: World) -> None:
    world.deploy(parse())
    world.write("shop_data", 1)
    world.remove_stack()
    spec = with_value(parse(volume="{name: other}").services[0], "task.networks", ())
    created = create_service(
        world.tx, CreateServiceRequest(request_id="r", spec=spec), world.new_id
    )
    assert "left in volume shop_data on n1" in " ".join(created.notes)


def test_renamed_members_are_guarded_without_their_first_volume(world: World) -> None:
    world.run_members()
    world.remove_stack()
    remove_volume(world.tx, RemoveRequest(request_id="r", ref="shop_data-1"))
    assert "left in volume shop_data-2" in world.reject(parse(name="pg"))


def test_members_cannot_change_their_engine(world: World) -> None:
    world.run_members()
    text = "services: {db: {command: db, x-members: true, volumes: ['data:/data']}}"
    message = world.reject(load(text + "\nvolumes: {data: }").spec)
    assert "was created by engine 'docker'" in message


def test_members_must_fit_on_the_nodes(world: World) -> None:
    message = world.reject(parse(MEMBERS, "deploy: {replicas: 4}"))
    assert "has 4 members and allows 1 per node" in message
    world.run_members()
    world.tx.remove(Node, "n3")
    # An update must remain possible after a node has been removed.
    world.deploy(parse(MEMBERS, THREE, "environment: {A: b}"))


def test_existing_data_must_allow_one_member_per_node(world: World) -> None:
    world.deploy(parse(THREE))
    world.write("shop_data", 1, 2, 3, on="n1")
    message = world.reject(parse(MEMBERS, THREE, volume="{name: shop_data}"))
    assert "the data of 3 replicas is on node n1" in message


def test_existing_data_must_be_in_the_slot_of_a_member(world: World) -> None:
    world.deploy(parse())
    world.write("shop_data", 5, on="n1")
    message = world.reject(parse(MEMBERS, THREE, volume="{name: shop_data}"))
    assert "has its data in slot 5" in message


@pytest.mark.parametrize(
    ("name", "volume"), [("shop_data-3", ""), ("shop_data", "{name: shop_data}")]
)
def test_new_members_leave_a_node_to_the_member_that_has_data_there(
    world: World, name: str, volume: str
) -> None:
    spec = parse(MEMBERS, THREE, volume=volume)
    world.deploy(spec)
    world.write(name, 3, on="n1")
    world.remove_stack()
    request = PlanStackRequest(deploy=DeployStackRequest(request_id="r", spec=spec))
    (planned,) = plan_stack(world.tx, request, world.new_id).services
    assert (planned.tasks, planned.unplaced) == (3, 0)


def test_hostnames_must_be_unique_on_a_shared_network(world: World) -> None:
    spec = parse(MEMBERS, THREE)
    world.deploy(spec)
    other = replace(spec.services[0], name="bank_db")
    bank = StackSpec(name="bank", services=(with_value(other, "task.run.mounts", ()),))
    assert "member named db-1, but service 'shop_db' has that name" in world.reject(bank)


@pytest.mark.parametrize("name", ["db-2", "DB-3"])
def test_another_stack_cannot_take_the_hostname_of_a_member(world: World, name: str) -> None:
    spec = parse(MEMBERS, THREE)
    world.deploy(spec)
    plain = replace(with_value(parse().services[0], "task.run.mounts", ()), name="bank_web")
    uses = tuple(replace(use, aliases=(name,)) for use in plain.task.networks)
    for field, value in (("task.run.container.hostname", name), ("task.networks", uses)):
        bank = StackSpec(name="bank", services=(with_value(plain, field, value),))
        assert "belongs to a member of service 'shop_db'" in world.reject(bank)


def test_volume_of_one_member_is_not_used_by_the_others(world: World) -> None:
    world.run_members()
    world.deploy(parse(MEMBERS, "deploy: {replicas: 2}"))
    world.settle()
    world.start(1)
    volumes = sorted(world.tx.all(Volume), key=lambda volume: volume.name)
    assert [bool(describe_usage(world.tx, volume)) for volume in volumes] == [True, False, False]
    remove_volume(world.tx, RemoveRequest(request_id="r", ref="shop_data-3"))
    with pytest.raises(CallError, match="is used by"):
        remove_volume(world.tx, RemoveRequest(request_id="r", ref="shop_data-2"))


@pytest.mark.parametrize(
    ("keys", "volume", "writers"),
    [
        ((THREE, HOSTNAME), "", "replicas on the same node"),
        ((THREE, "environment: {ID: '{{.Task.Slot}}'}"), "", "replicas on the same node"),
        ((THREE, MEMBERS), "{name: all, driver: shared}", "all members"),
        ((THREE, HOSTNAME), PER_SLOT, ""),
        ((THREE, MEMBERS), "{name: shop_data}", ""),
        ((THREE,), "", "replicas on the same node"),
    ],
)
def test_warns_if_slots_share_files(keys: tuple[str, ...], volume: str, writers: str) -> None:
    specs = parse(*keys, volume=volume).services
    notes = placement_notes(specs, specs, (), ())
    assert [note.partition(" write to the same files")[0] for note in notes] == (
        [f"warning: shop_db: {writers}"] if writers else []
    )
