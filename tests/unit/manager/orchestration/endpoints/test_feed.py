"""A follower that applies updates from any version converges on the current endpoints."""

from __future__ import annotations

from unittest import mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from skep.client.router_spec import Router, router_spec
from skep.domain.base import NetworkId, NodeId, ServiceId, StackId, TaskId, replace
from skep.domain.messages.endpoints import (
    NetworkAttachment,
)
from skep.domain.principal import CLUSTER_PRINCIPAL
from skep.domain.rows.nodes import NodeState
from skep.domain.rows.objects import (
    Attachment,
    Object,
    Revision,
    Task,
    TaskStatus,
    revision_id,
)
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.service import ServiceSpec, StackSpec
from skep.domain.spec.stacklabel import STACK_LABEL
from skep.manager.database.store.core.command import (
    WireChange,
)
from skep.manager.orchestration.endpoints.core import feed as module
from tests.unit.manager.build import node, service, task
from tests.unit.manager.orchestration.endpoints.feeds import (
    ON_NET1,
    PORTS,
    WEB,
    Follower,
    Manager,
    network,
    node_at,
    on_networks,
    serving_task,
)


@st.composite
def changes(draw: st.DrawFn) -> Object | WireChange:
    number = draw(st.integers(1, 3))
    kind = draw(st.sampled_from(("task", "service", "node", "network")))
    if draw(st.integers(0, 4)) == 0:
        prefix = {"task": "t", "service": "s", "node": "n", "network": "net"}[kind]
        return WireChange(kind=kind, id=f"{prefix}{number}")
    if kind == "network":
        return network(number, draw(st.sampled_from((None, 4097, 4098))))
    if kind == "node":
        return node_at(f"n{number}", draw(st.sampled_from(("", "a", "b"))))
    if kind == "service":
        ports = draw(st.sampled_from((None, (), PORTS)))
        row = service(
            f"s{number}", f"web{number}", ports=ports, is_removing=draw(st.integers(0, 4)) == 0
        )
        uses = draw(st.lists(st.sampled_from(("net1", "net2")), unique=True))
        return on_networks(row, *uses)
    state = draw(st.sampled_from((TaskState.STARTING, TaskState.RUNNING, TaskState.FAILED)))
    return serving_task(
        f"t{number + draw(st.sampled_from((0, 3)))}",  # A task never changes its service.
        f"s{number}",
        node_id=NodeId(draw(st.sampled_from(("n1", "n2")))),
        desired_state=draw(st.sampled_from(DesiredState)),
        status=TaskStatus(state=state, is_healthy=draw(st.integers(0, 4)) > 0),
        attachments=draw(st.sampled_from(((), ON_NET1))),
    )


@pytest.mark.slow
@settings(deadline=None)
@given(
    st.lists(st.lists(changes(), max_size=4), min_size=1, max_size=12),
    st.data(),
)
def test_follower_converges_from_any_version(
    log: list[list[Object | WireChange]], data: st.DataObject
) -> None:
    with (
        mock.patch.object(module, "FRAME_ENDPOINTS", 2),
        mock.patch.object(module, "REMOVED_LIMIT", 1),
    ):
        manager = Manager()
        followers = [Follower() for _ in range(4)]
        for commit in log:
            manager.commit(*commit)
            if data.draw(st.integers(0, 9)) == 0:
                manager.restart()
            for number, follower in enumerate(followers):
                # Some followers keep up, while others fall behind and catch up in one step.
                if data.draw(st.booleans()):
                    follower.apply(manager.since(follower.version, accepts_changes=number > 0))
        for follower in [*followers, Follower(version=10_000)]:
            follower.apply(manager.since(follower.version, accepts_changes=True))
            assert follower.state == manager.expected_state()
            assert follower.version == manager.database.version


@pytest.mark.slow
@settings(deadline=None)
@given(st.lists(st.lists(changes(), max_size=3), min_size=1, max_size=8), st.data())
def test_follower_can_switch_managers_at_any_version(
    log: list[list[Object | WireChange]], data: st.DataObject
) -> None:
    """Versions are cluster-wide, so any manager can resume from the follower's version."""
    managers = [Manager(), Manager()]
    follower = Follower()
    for commit in log:
        for manager in managers:
            manager.commit(*commit)
            if data.draw(st.integers(0, 5)) == 0:
                manager.restart()
        manager = managers[data.draw(st.integers(0, 1))]
        follower.apply(manager.since(follower.version, accepts_changes=True))
        assert follower.state == managers[0].expected_state()


def test_feed_reports_only_commits_that_change_endpoints() -> None:
    manager = Manager()
    assert manager.commit(WEB)
    assert manager.commit(serving_task("t1"))
    assert not manager.commit(
        serving_task("t1", status=TaskStatus(state=TaskState.RUNNING, counter=5))
    )
    assert not manager.commit(node("n1"))
    assert manager.commit(node_at("n1", "a"))
    assert manager.feed.changed_at(ServiceId("s1")) == 2
    assert manager.feed.version == 5


def test_there_is_no_update_without_a_change() -> None:
    manager = Manager()
    manager.commit(WEB)
    manager.commit(node("n1"))
    assert manager.feed.update_since(1, module.Recipient(NodeId("n1"))) == []


@pytest.mark.parametrize("version", [0, 1, 99], ids=["new", "too old", "from the future"])
def test_follower_with_unknown_version_gets_complete_update(version: int) -> None:
    manager = Manager()
    manager.commit(WEB)
    manager.commit(serving_task("t1"))
    manager.restart()
    [frame] = manager.since(version)
    assert (frame.is_complete, frame.from_version, frame.version) == (True, 0, 2)


def test_task_has_endpoint_until_desired_state_is_shutdown() -> None:
    manager = Manager()
    row = task("t1", TaskState.RUNNING, node_id=NodeId("n1"), address="x")
    manager.commit(WEB, row)
    assert manager.feed.has_endpoint(row)
    manager.commit(replace(row, desired_state=DesiredState.SHUTDOWN))
    assert not manager.feed.has_endpoint(row)
    assert manager.feed.changed_at(WEB.id) == 2


def test_large_update_is_split_into_frames_between_services() -> None:
    manager = Manager()
    with mock.patch.object(module, "FRAME_ENDPOINTS", 10):
        for number in range(3):
            manager.commit(service(f"s{number}", f"web{number}", ports=PORTS))
            manager.commit(*(serving_task(f"t{number}-{n}", f"s{number}") for n in range(7)))
        manager.commit(node_at("n1", "a"))
        frames = manager.since(0)
    assert [len(frame.services) for frame in frames] == [1, 1, 1]
    assert [len(frame.nodes) for frame in frames] == [1, 0, 0]
    follower = Follower()
    follower.apply(frames)
    assert follower.state == manager.expected_state()


def test_endpoints_include_task_ids() -> None:
    manager = Manager()
    manager.commit(WEB, serving_task("t1"))
    [frame] = manager.since(0)
    assert [endpoint.task_id for endpoint in frame.services[0].endpoints] == [TaskId("t1")]


def test_service_is_resent_when_its_network_is_allocated_or_removed() -> None:
    manager = Manager()
    manager.commit(on_networks(WEB, "net1"), serving_task("t1", attachments=ON_NET1))
    assert manager.since(0)[0].services[0].networks == ()
    manager.commit(network(1, None))
    attachment = NetworkAttachment(network_id=NetworkId("net1"))
    [frame] = manager.since(1)
    assert (frame.services, frame.networks) == ((), ()), "the network is not allocated yet"
    manager.commit(network(1, 4097))
    [frame] = manager.since(2)
    assert [entry.networks for entry in frame.services] == [(attachment,)]
    assert [entry.vni for entry in frame.networks] == [4097]
    manager.commit(WireChange(kind="network", id="net1"))
    [frame] = manager.since(3)
    assert [entry.networks for entry in frame.services] == [()]
    assert frame.removed_networks == ("net1",)


def test_attached_tasks_are_sent_from_startup_until_termination() -> None:
    manager = Manager()
    starting = serving_task("t1", status=TaskStatus(state=TaskState.STARTING), attachments=ON_NET1)
    manager.commit(WEB, starting)

    def task_ids() -> tuple[list[str], list[str]]:
        [frame] = manager.since(0)
        [web] = frame.services
        return [e.task_id for e in web.endpoints], [e.task_id for e in web.inactive_endpoints]

    assert task_ids() == ([], ["t1"])
    running = serving_task("t1", attachments=ON_NET1)
    manager.commit(running)
    assert task_ids() == (["t1"], [])
    manager.commit(serving_task("t1", attachments=ON_NET1, desired_state=DesiredState.SHUTDOWN))
    assert task_ids() == ([], ["t1"])
    manager.commit(replace(WEB, is_removing=True))
    assert task_ids() == ([], ["t1"])
    manager.commit(
        serving_task("t1", attachments=ON_NET1, status=TaskStatus(state=TaskState.SHUTDOWN))
    )
    assert manager.since(0)[0].services == ()


def test_node_sees_network_only_while_it_has_tasks_on_it() -> None:
    """A stolen worker key reveals little about other services."""
    manager = Manager()
    bare = replace(WEB, ports=None)
    other_service = replace(bare, id=ServiceId("s2"), name="other")
    manager.commit(network(1, 4097), network(2, 4098), node_at("n1", "a"))
    manager.commit(on_networks(bare, "net1"), on_networks(other_service, "net2"))
    manager.commit(serving_task("t1", node_id=NodeId("n2"), attachments=ON_NET1))

    def visible_to(node: str) -> tuple[set[str], set[str]]:
        follower = Follower()
        follower.apply(manager.since(0, node))
        return set(follower.services), set(follower.networks)

    assert visible_to("n1") == (set(), set())
    assert visible_to("n2") == ({"s1"}, {"net1"})
    follower = Follower()
    follower.apply(manager.since(0))
    # The worker gets the task in the same commit.
    manager.commit(
        serving_task("t2", attachments=ON_NET1, status=TaskStatus(state=TaskState.PENDING))
    )
    follower.apply(manager.since(follower.version))
    assert (set(follower.services), set(follower.networks)) == ({"s1"}, {"net1"})
    # The slot's next task may also run on this node.
    manager.commit(
        serving_task("t2", attachments=ON_NET1, status=TaskStatus(state=TaskState.FAILED))
    )
    assert visible_to("n1") == ({"s1"}, {"net1"})
    manager.commit(WireChange(kind="task", id="t2"))
    follower.apply(manager.since(follower.version))
    assert (follower.services, follower.networks) == ({}, {})
    assert visible_to("n2") == ({"s1"}, {"net1"})


def test_published_service_exposes_only_ingress_addresses_to_other_networks() -> None:
    manager = Manager()
    ingress = replace(network(3, 4099), is_ingress=True)
    entry = Attachment(network_id=ingress.id, address="10.255.0.7")
    manager.commit(network(1, 4097), ingress, node_at("n1", "a"))
    web = serving_task("t1", node_id=NodeId("n2"), attachments=(*ON_NET1, entry))
    manager.commit(on_networks(WEB, "net1"), web)
    follower = Follower()
    follower.apply(manager.since(0))
    assert set(follower.networks) == {ingress.id}
    (visible,) = follower.services.values()
    assert (visible.networks, visible.ports) == ((), PORTS)
    assert [endpoint.attachments for endpoint in visible.endpoints] == [(entry,)]
    # The port is removed, but clients may still be connected.
    manager.commit(replace(on_networks(WEB, "net1"), ports=None))
    follower.apply(manager.since(follower.version))
    (visible,) = follower.services.values()
    assert [endpoint.attachments for endpoint in visible.endpoints] == [(entry,)]
    routed = replace(WEB.spec, labels=(("traefik.http.routers.a.rule", "Host(`a`)"),))
    manager.commit(replace(WEB, ports=None, spec=routed))
    follower.apply(manager.since(follower.version))
    assert follower.services == {}, "only nodes with a router need it"


def test_services_include_their_stack_name() -> None:
    """Docker clients identify a stack only by a label."""
    manager = Manager()
    manager.commit(
        network(1, 4097), Stack(id=StackId("k1"), name="shop", spec=StackSpec(name="shop"))
    )
    web = on_networks(WEB, "net1")
    labels = ((STACK_LABEL, "blog"),)
    manager.commit(replace(web, stack_id=StackId("k1")))
    manager.commit(replace(web, id=ServiceId("s2"), spec=replace(web.spec, labels=labels)))
    manager.commit(replace(web, id=ServiceId("s3")))
    follower = Follower()
    follower.apply(manager.since(0))
    assert {key: entry.stack for key, entry in follower.services.items()} == {
        "s1": "shop",
        "s2": "blog",
        "s3": "",
    }


def test_hostnames_are_rendered_from_task_revision_and_node() -> None:
    def spec_with_hostname(hostname: str) -> ServiceSpec:
        run = replace(WEB.spec.task.run, container=ContainerSpec(hostname=hostname))
        return replace(WEB.spec, task=replace(WEB.spec.task, run=run))

    def hostnames() -> list[str]:
        (projected,) = manager.since(0)[0].services
        return [endpoint.hostname for endpoint in projected.endpoints]

    old = Revision(
        id=revision_id(WEB.id, 1),
        service_id=WEB.id,
        number=1,
        spec=spec_with_hostname("old-{{.Task.Slot}}"),
        task_revision=1,
        principal=CLUSTER_PRINCIPAL,
    )
    new = replace(WEB, spec=spec_with_hostname("{{.Node.Hostname}}"), revision=2, task_revision=2)
    manager = Manager()
    manager.commit(
        old, new, node_at("n1", "10.0.0.1"), serving_task("t1"), serving_task("t2", revision=2)
    )
    assert hostnames() == ["old-1", "n1"]
    # The result matches what a newly started manager would send.
    renamed = node_at("n1", "10.0.0.2")
    description = replace(renamed.description, hostname="other")
    manager.commit(replace(renamed, description=description))
    assert hostnames() == ["old-1", "other"]


def test_stopping_leader_loses_its_name_when_its_node_goes_down() -> None:
    manager, home = Manager(), node_at("n2", "10.9.0.2")
    status = TaskStatus(state=TaskState.RUNNING, is_leader=True)
    leader = serving_task("t2", node_id=home.id, attachments=ON_NET1)
    assert isinstance(leader, Task)
    manager.commit(
        network(1, 4097),
        home,
        on_networks(WEB, "net1"),
        serving_task("t1", attachments=ON_NET1),
        replace(leader, status=status, desired_state=DesiredState.SHUTDOWN),
    )
    assert manager.since(0)[0].services[0].leader_id == "t2"
    # A node that only routes the published port learns nothing about the leader.
    assert manager.since(0, "n3")[0].services[0].leader_id is None
    version = manager.feed.version
    assert manager.commit(replace(home, state=NodeState.DOWN))
    (changed,) = manager.since(version)[0].services
    assert changed.leader_id is None
    manager.restart()
    assert manager.since(0)[0].services == (changed,)


def test_a_node_that_the_router_avoids_needs_one_too() -> None:
    """Otherwise it is ready, and takes the floating address although its port 80 is closed."""
    manager, follower = Manager(), Follower()

    def list_needs() -> list[bool]:
        follower.apply(manager.since(follower.version))
        return [entry.needs_router for entry in follower.nodes.values()]

    manager.commit(node_at("n1", "10.0.0.1"), node_at("n2", "10.0.0.2"))
    assert list_needs() == [False, False]
    settings = Router("process", "traefik", constraints=("node.hostname==n1",))
    router = replace(service("s2", "ingress"), spec=router_spec(settings, shares_machine=False))
    manager.commit(router)
    assert list_needs() == [True, True]
    manager.commit(replace(router, is_removing=True))
    assert list_needs() == [False, False]
