"""Stacks that Docker's clients deploy, one service after the other."""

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
from skep.manager.control.core.services import create_service, remove_service
from skep.manager.control.core.stacks import deploy_stack
from skep.manager.resources.core.networks import create_network, remove_network
from skep.manager.resources.core.stack_revisions import revisions_of
from skep.manager.stacks.core import docker_stacks
from tests.unit.manager.build import service_spec
from tests.unit.manager.control.memorystore import MemoryStore

LABELS = ((STACK_LABEL, "shop"),)


def spec(name: str, image: str = "1", replicas: int = 1) -> ServiceSpec:
    of = service_spec(f"shop_{name}", replicas=replicas)
    run = replace(of.task.run, image=f"{name}:{image}")
    return replace(of, labels=LABELS, task=replace(of.task, run=run))


class Client:
    """Sends what `docker stack deploy` sends."""

    def __init__(self) -> None:
        self.store = MemoryStore()

    def send(self, *specs: ServiceSpec) -> None:
        """Create these services, or update them."""
        for each in specs:
            old = self.store.tables.named(Service, each.name)
            if old is None:
                new = CreateServiceRequest(request_id="r", spec=each, stack="shop")
                self.store.do(lambda tx, of=new: create_service(tx, of, self.store.new_id))
            elif old.spec != each:
                self.store.update(each, stack="shop")

    def remove(self, name: str) -> None:
        request = RemoveRequest(request_id="r", ref=f"shop_{name}", stack="shop")
        self.store.do(lambda tx: remove_service(tx, request, self.store.new_id))

    def pause(self) -> None:
        """Let time pass, so that the next call belongs to another deploy."""
        self.store.passed_ns += docker_stacks.SAME_DEPLOY_NS

    @property
    def stack(self) -> Stack:
        [found] = self.store.tables.all(Stack)
        return found

    @property
    def history(self) -> dict[int, list[str]]:
        """The images of each revision, the newest first."""
        return {
            row.number: sorted(each.task.run.image for each in row.spec.services)
            for row in revisions_of(self.store.tables, self.stack)
        }


def test_what_one_deploy_sends_is_one_revision() -> None:
    client = Client()
    front = NetworkSpec(name="shop_front", labels=LABELS)
    request = CreateNetworkRequest(request_id="r", spec=front)
    client.store.do(lambda tx: create_network(tx, request, client.store.new_id))
    client.send(spec("web"), spec("db"))
    assert client.history == {1: ["db:1", "web:1"]}
    assert client.stack.spec.networks == (front,)
    # The second deploy follows at once, and changes one service twice.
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


def test_scaling_is_no_release_and_going_back_keeps_the_number() -> None:
    client = Client()
    client.send(spec("web"))
    client.pause()
    client.send(spec("web", replicas=5))
    assert client.history == {1: ["web:1"]}
    client.pause()
    client.send(spec("web", "2", replicas=5))
    back = revisions_of(client.store.tables, client.stack)[-1].spec
    request = DeployStackRequest(request_id="r", spec=back, is_rollback=True)
    client.store.do(lambda tx: deploy_stack(tx, request, client.store.new_id))
    now = client.store.service("shop_web").spec
    assert (now.task.run.image, now.replicas) == ("web:1", 5)


def test_a_stack_ends_with_its_last_service_and_leaves_its_networks_to_the_client() -> None:
    client = Client()
    # Deployed by Skep's own command, whose networks have no label.
    front = NetworkSpec(name="shop_front")
    services = (spec("web"), spec("db"))
    stack = StackSpec(name="shop", services=services, networks=(front,))
    deploy = DeployStackRequest(request_id="r", spec=stack)
    client.store.do(lambda tx: deploy_stack(tx, deploy, client.store.new_id))
    client.store.complete()
    client.remove("web")
    assert client.history == {2: ["db:1"], 1: ["db:1", "web:1"]}
    client.remove("db")
    assert client.store.tables.count(Stack) == client.store.tables.count(StackRevision) == 0
    [network] = client.store.tables.all(Network)
    assert (network.stack_id, network.is_removing) == (None, False)
    assert network.spec.labels == LABELS
    client.store.remove(remove_network, "shop_front")


def test_a_stack_that_only_labels_knew_is_taken_over() -> None:
    """Earlier releases knew no more of it, and `skep stack deploy` was refused."""
    client = Client()
    client.store.create(spec("web"))
    client.store.create(spec("db"))
    assert client.store.tables.count(Stack) == 0
    client.store.deploy(spec("web", "2"), spec("db"))
    assert client.history == {2: ["db:1", "web:2"], 1: ["db:1", "web:1"]}
