"""Tests for stacks that Docker clients deploy one service at a time."""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.messages.control import (
    CreateNetworkRequest,
    CreateServiceRequest,
    DeployStackRequest,
    RemoveRequest,
)
from skep.domain.rows.objects import Network, Service
from skep.domain.rows.stacks import Stack, StackRevision
from skep.domain.spec.service import NetworkSpec, ServiceSpec, StackSpec
from skep.domain.spec.stacklabel import STACK_LABEL
from skep.manager.api.control.core.services import create_service, remove_service
from skep.manager.api.control.core.stacks import deploy_stack
from skep.manager.workloads.resources.core.networks import create_network, remove_network
from skep.manager.workloads.resources.core.stack_revisions import revisions_of
from skep.manager.workloads.stacks.core import docker_stacks
from tests.unit.manager.api.control.memorystore import MemoryStore
from tests.unit.manager.build import service_spec

LABELS = ((STACK_LABEL, "shop"),)


def spec(name: str, image: str = "1", replicas: int = 1) -> ServiceSpec:
    base = service_spec(f"shop_{name}", replicas=replicas)
    run = replace(base.task.run, image=f"{name}:{image}")
    return replace(base, labels=LABELS, task=replace(base.task, run=run))


class Client:
    """A client that sends the same requests as `docker stack deploy`."""

    def __init__(self) -> None:
        self.store = MemoryStore()

    def send(self, *specs: ServiceSpec) -> None:
        """Create or update the services."""
        for service in specs:
            old = self.store.tables.named(Service, service.name)
            if old is None:
                new = CreateServiceRequest(request_id="r", spec=service, stack="shop")
                self.store.transact(
                    lambda tx, request=new: create_service(tx, request, self.store.new_id)
                )
            elif old.spec != service:
                self.store.update(service, stack="shop")

    def remove(self, name: str) -> None:
        request = RemoveRequest(request_id="r", ref=f"shop_{name}", stack="shop")
        self.store.transact(lambda tx: remove_service(tx, request, self.store.new_id))

    def pause(self) -> None:
        """Advance time so that the next call belongs to a new deploy."""
        self.store.elapsed_ns += docker_stacks.SAME_DEPLOY_NS

    @property
    def stack(self) -> Stack:
        [stack] = self.store.tables.all(Stack)
        return stack

    @property
    def history(self) -> dict[int, list[str]]:
        """The images of each revision, latest first."""
        return {
            row.number: sorted(service.task.run.image for service in row.spec.services)
            for row in revisions_of(self.store.tables, self.stack)
        }


def test_requests_of_one_deploy_form_one_revision() -> None:
    client = Client()
    front = NetworkSpec(name="shop_front", labels=LABELS)
    request = CreateNetworkRequest(request_id="r", spec=front)
    client.store.transact(lambda tx: create_network(tx, request, client.store.new_id))
    client.send(spec("web"), spec("db"))
    assert client.history == {1: ["db:1", "web:1"]}
    assert client.stack.spec.networks == (front,)
    # The second deploy follows immediately, and is detected because it changes a service again.
    client.send(spec("db", "2"), spec("web", "2"))
    assert client.history == {2: ["db:2", "web:2"], 1: ["db:1", "web:1"]}
    client.pause()
    client.send(spec("new"))
    client.pause()
    client.remove("new")
    client.send(spec("web", "3"))
    assert {number: images[-1] for number, images in client.history.items()} == {
        **{4: "web:3", 3: "web:2"},
        **{2: "web:2", 1: "web:1"},
    }
    assert client.history[3] == ["db:2", "new:1", "web:2"]
    assert client.history[4] == ["db:2", "web:3"]


def test_scaling_creates_no_revision_and_rollback_keeps_replicas() -> None:
    client = Client()
    client.send(spec("web"))
    client.pause()
    client.send(spec("web", replicas=5))
    assert client.history == {1: ["web:1"]}
    client.pause()
    client.send(spec("web", "2", replicas=5))
    first_spec = revisions_of(client.store.tables, client.stack)[-1].spec
    request = DeployStackRequest(request_id="r", spec=first_spec, rollback=True)
    client.store.transact(lambda tx: deploy_stack(tx, request, client.store.new_id))
    current = client.store.service("shop_web").spec
    assert (current.task.run.image, current.replicas) == ("web:1", 5)


def test_stack_is_removed_with_last_service_but_networks_remain() -> None:
    client = Client()
    # Deployed with the Skep CLI, so the networks have no label.
    front = NetworkSpec(name="shop_front")
    services = (spec("web"), spec("db"))
    stack = StackSpec(name="shop", services=services, networks=(front,))
    deploy = DeployStackRequest(request_id="r", spec=stack)
    client.store.transact(lambda tx: deploy_stack(tx, deploy, client.store.new_id))
    client.store.complete()
    client.remove("web")
    assert client.history == {2: ["db:1"], 1: ["db:1", "web:1"]}
    client.remove("db")
    assert client.store.tables.count(Stack) == client.store.tables.count(StackRevision) == 0
    [network] = client.store.tables.all(Network)
    assert (network.stack_id, network.is_removing) == (None, False)
    assert network.spec.labels == LABELS
    client.store.remove(remove_network, "shop_front")


def test_label_only_stack_is_adopted() -> None:
    """Services that are created through Skep's API with a stack's label have no stack yet."""
    client = Client()
    client.store.create(spec("web"))
    client.store.create(spec("db"))
    assert client.store.tables.count(Stack) == 0
    client.store.deploy(spec("web", "2"), spec("db"))
    assert client.history == {2: ["db:1", "web:2"], 1: ["db:1", "web:1"]}
