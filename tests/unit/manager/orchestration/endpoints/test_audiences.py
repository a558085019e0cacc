"""A change concerns only its audience, and what the audience receives is proportional to it."""

from __future__ import annotations

import random
from unittest import mock

import pytest

from skep.client.router_spec import Router, router_spec
from skep.domain.base import NetworkId, NodeId, ServiceId, replace
from skep.domain.messages.endpoints import LostNodes, RouterCertificate, RouterFiles
from skep.domain.rows.nodes import NodeState
from skep.domain.rows.objects import Attachment, Cluster, Object, TaskStatus
from skep.domain.rows.states import DesiredState, TaskState
from skep.manager.database.store.core.command import WireChange
from skep.manager.orchestration.endpoints.core import feed
from skep.manager.orchestration.endpoints.core.feed import Audience
from tests.unit.manager.build import service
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

NODES = ("n1", "n2", "n3", "n4")
ROUTER = service("router", "ingress", spec=router_spec(Router("process", "x"), shares_machine=True))
ROUTE = (("traefik.http.routers.a.rule", "Host(`a`)"),)
INGRESS = replace(network(3, 4099), is_ingress=True)
PRIVATE = on_networks(replace(WEB, ports=None), "net1")


def start() -> Manager:
    """Return a cluster with a router on n4."""
    manager = Manager()
    router = serving_task("router", "router", node_id=NodeId("n4"))
    nodes = (node_at(name, "10.0.0.1") for name in NODES)
    manager.commit(*nodes, network(1, 4097), network(2, 4098), INGRESS, ROUTER, router)
    return manager


def on_node(node: str, task_id: str, state: DesiredState = DesiredState.RUNNING) -> Object:
    return serving_task(task_id, node_id=NodeId(node), attachments=ON_NET1, desired_state=state)


def only(*names: str) -> Audience:
    return Audience({NodeId(name) for name in names})


def test_audience_is_the_nodes_that_receive_a_service_before_or_after_the_change() -> None:
    manager = start()
    assert manager.commit(PRIVATE) == only()
    assert manager.commit(on_node("n1", "t1")) == only("n1")
    assert manager.commit(on_node("n2", "t2")) == only("n1", "n2")
    assert manager.commit(WireChange(kind="task", id="t2")) == only("n1", "n2")
    assert manager.commit(network(1, 5000)) == only("n1")
    assert manager.commit(network(2, 5001)) == only()
    routed = replace(PRIVATE, spec=replace(PRIVATE.spec, labels=ROUTE))
    assert manager.commit(routed) == manager.commit(PRIVATE) == only("n1", "n4")
    assert manager.commit(replace(PRIVATE, ports=PORTS)).is_everyone
    assert manager.commit(PRIVATE).is_everyone
    assert manager.commit(on_node("n1", "t1", DesiredState.SHUTDOWN)) == only("n1")


def test_loss_of_a_node_is_urgent_but_its_return_is_not() -> None:
    manager, node = start(), node_at("n1", "10.0.0.1")
    assert manager.commit(replace(node, state=NodeState.DOWN)).is_everyone
    assert not manager.commit(node)
    assert manager.feed.lost == LostNodes()


def test_node_learns_nothing_about_changes_elsewhere() -> None:
    manager = start()
    version = manager.feed.version
    manager.commit(PRIVATE, on_node("n1", "t1"), network(1, 5000))
    manager.commit(WireChange(kind="task", id="t1"), WireChange(kind="service", id=WEB.id))
    assert manager.feed.update_since(version, feed.Recipient(NodeId("n2"))) == []


def test_update_has_only_the_tasks_that_changed() -> None:
    manager = start()
    manager.commit(PRIVATE, *(on_node("n1", f"t{number}") for number in range(100)))
    version = manager.feed.version
    manager.commit(on_node("n1", "t7", DesiredState.SHUTDOWN), on_node("n1", "new"))
    manager.commit(WireChange(kind="task", id="t8"))
    (frame,) = manager.since(version, accepts_changes=True)
    (changes,) = frame.changes
    assert frame.services == ()
    assert [item.task_id for item in changes.endpoints] == ["new"]
    assert [item.task_id for item in changes.inactive_endpoints] == ["t7"]
    assert changes.removed == ("t8",)
    (frame,) = manager.since(version)
    assert (len(frame.services[0].endpoints), frame.changes) == (99, ())


def test_discarding_tombstones_does_not_resend_the_state_to_current_nodes() -> None:
    manager = start()
    manager.commit(PRIVATE)
    oldest = manager.feed.version
    with mock.patch.object(feed, "REMOVED_LIMIT", 1):
        for node in NODES:
            version = manager.feed.version
            manager.commit(on_node(node, "t1"))
            manager.commit(WireChange(kind="task", id="t1"))
            assert not manager.since(version)[0].is_complete
    assert manager.since(oldest)[0].is_complete


def test_every_node_gets_the_full_state_once_all_managers_are_upgraded() -> None:
    manager, cluster = start(), Cluster(id="c1", feature_level=1)
    manager.commit(cluster)
    version = manager.feed.version
    assert manager.commit(replace(cluster, feature_level=2)).is_everyone
    assert manager.since(version)[0].is_complete


def test_lost_nodes_and_certificates_are_sent_as_differences() -> None:
    before = LostNodes(node_ids=(NodeId("a"), NodeId("b")))
    after = LostNodes(node_ids=(NodeId("b"), NodeId("c")), is_leaderless=True)
    difference = after.relative_to(before)
    assert (difference.node_ids, difference.returned) == (("c",), ("a",))
    assert difference.apply_to(before) == after.apply_to(before) == after

    a, b, c, d = (RouterCertificate(chain=name, key=name) for name in "abcd")
    old = RouterFiles(certificates=(a, c, d))
    for certificates, added in (((a, b, c), (b,)), ((d, d), ()), ((), ())):
        new = RouterFiles(certificates=certificates, ports=(80, 443))
        assert new.relative_to(old).certificates == added
        assert new.relative_to(old).apply_to(old) == new.apply_to(old) == new


def draw_change(rng: random.Random) -> Object | WireChange:
    """Return a random change. Most are to tasks, so that services have a history of them."""
    number, node = rng.randint(1, 2), rng.choice(NODES)
    kind = rng.choices(("task", "service", "node", "network", "router"), (12, 3, 1, 1, 1))[0]
    task_id = f"t{number}-{rng.randrange(4)}"
    if rng.random() < 0.2:
        ids = {"task": task_id, "service": f"s{number}", "node": node, "network": f"net{number}"}
        return WireChange(kind=kind if kind in ids else "task", id=ids.get(kind, "router"))
    match kind:
        case "router":
            return serving_task("router", "router", node_id=NodeId(node))
        case "network":
            return network(number, rng.choice((None, 4097, 4098)))
        case "node":
            state = rng.choice((NodeState.READY, NodeState.DOWN))
            return replace(node_at(node, rng.choice("ab")), state=state)
        case "service":
            row = service(f"s{number}", f"web{number}", ports=rng.choice((None, None, PORTS)))
            row = replace(row, spec=replace(row.spec, labels=rng.choice(((), ROUTE))))
            return on_networks(row, *rng.sample(("net1", "net2"), rng.randint(0, 2)))
    networks = rng.choice(((number,), (number,), (number,), (number, 3), (1, 2), ()))
    return serving_task(
        task_id,
        f"s{number}",
        node_id=NodeId(node),
        desired_state=rng.choice((DesiredState.RUNNING, DesiredState.SHUTDOWN)),
        status=TaskStatus(state=rng.choice((TaskState.STARTING, TaskState.RUNNING))),
        attachments=tuple(
            Attachment(network_id=NetworkId(f"net{n}"), address=task_id) for n in networks
        ),
    )


@pytest.mark.parametrize("seed", range(20))
def test_no_node_is_wrongly_left_out_of_an_audience(seed: int) -> None:
    rng, manager, restarted = random.Random(seed), start(), Manager()
    restarted.database = manager.database
    followers = {name: Follower() for name in NODES}
    behind, routers = set(NODES), set[str]()
    with mock.patch.object(feed, "REMOVED_LIMIT", 8):
        for _ in range(100):
            audience = manager.commit(*(draw_change(rng) for _ in range(rng.randint(1, 2))))
            behind |= set(NODES) if audience.is_everyone else audience.node_ids
            restarted.restart()
            for name, follower in followers.items():
                has_router = name in manager.feed.routers.nodes
                for key in follower.services if has_router or name not in routers else ():
                    assert manager.feed.is_in_audience(
                        NodeId(name), ServiceId(key), follower.version
                    )
                if rng.random() < 0.5:
                    since = follower.version if has_router == (name in routers) else 0
                    follower.apply(manager.since(since, name, accepts_changes=True))
                    behind.discard(name)
                    (routers.add if has_router else routers.discard)(name)
                if name not in behind:
                    expected = Follower()
                    expected.apply(restarted.since(0, name))
                    assert follower.state == expected.state
