"""Tests for parsing filters and resolving names in paths the way dockerd does."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import NodeId, pairs, replace
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Config, Network, Object, Secret, Service, Task, Volume
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.service import ServiceMode
from skep.errors import CallError, Code, Rejected
from skep.manager.api.dockerapi.core.filters import parse_filters, resolve, select
from skep.manager.database.store.core.tables import Tables
from tests.unit.manager.api.dockerapi.core.cluster import FACTS, SmallCluster, spec
from tests.unit.manager.build import service_spec


@pytest.fixture
def cluster() -> SmallCluster:
    cluster = SmallCluster()
    cluster.create(service_spec("website", labels=pairs({"tier": "back", "x": "1"})))
    cluster.create(service_spec("each", mode=ServiceMode.GLOBAL))
    return cluster


def ids(cluster: SmallCluster, kind: type[Object], text: str) -> list[str]:
    rows: list[Any] = select(cluster.tables, kind, parse_filters(text), FACTS)
    return sorted(row.id if isinstance(row, Task) else row.name for row in rows)


def test_both_encodings() -> None:
    assert parse_filters('{"name": {"a": true, "b": true}}') == {"name": ("a", "b")}
    assert parse_filters('{"name": ["a", "b"]}') == {"name": ("a", "b")}
    assert parse_filters("") == parse_filters("{}") == parse_filters('{"name": []}') == {}


@pytest.mark.parametrize("text", ["{bad", "[]", '{"name": "a"}', '{"name": [1]}', '"'])
def test_malformed_filters(text: str) -> None:
    with pytest.raises(Rejected, match="invalid filter"):
        parse_filters(text)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "text", "expected"),
    [
        (Service, "", ["each", "web", "website"]),
        (Service, '{"name": ["web"]}', ["web", "website"]),
        (Service, '{"name": ["bsite"]}', []),
        (Service, '{"name": ["each", "website"]}', ["each", "website"]),
        (Service, '{"label": ["tier"]}', ["web", "website"]),
        (Service, '{"label": ["tier=back", "x"]}', ["website"]),
        (Service, '{"label": ["tier=front", "x"]}', []),
        (Service, '{"mode": ["global"]}', ["each"]),
        (Service, '{"runtime": ["plugin"]}', []),
        # An Ansible module sends this and expects an empty list.
        (Config, """{"id": ["{'ID': 'cfg'}"]}""", []),
        (Config, '{"id": ["cf"]}', ["motd"]),
        (Secret, '{"name": ["k"], "id": ["cfg"]}', []),
        (Network, '{"name": ["ron"]}', ["front"]),
        (Network, '{"name": ["^ron"]}', []),
        (Network, '{"name": ["^front$"]}', ["front"]),
        (Network, '{"name": ["^f.*t$"]}', ["front"]),
        (Network, '{"name": ["t.*f"]}', []),
        (Network, '{"scope": ["swarm"], "driver": ["overlay"]}', ["front", "ingress"]),
        (Network, '{"scope": ["local"]}', ["bridge", "host", "none"]),
        (Network, '{"type": ["custom"]}', ["front", "ingress"]),
        (Network, '{"dangling": ["true"]}', []),
        (Node, '{"role": ["manager"]}', ["m1", "m2"]),
        (Node, '{"node.label": ["zone=a"]}', ["n1", "n2"]),
        (Node, '{"label": ["zone=a"]}', []),
        (Node, '{"membership": ["pending"]}', []),
        (Node, '{"name": ["n"], "id": ["n1"]}', ["n1"]),
        (Task, '{"service": ["web"]}', ["t1", "t2"]),
        # The same service by name and by ID.
        (Task, '{"service": ["web", "id1"]}', ["t1", "t2"]),
        (Task, '{"service": ["each"]}', []),
        (Task, '{"node": ["n1"], "service": ["web"]}', ["t1", "t2"]),
        (Task, '{"node": ["self"]}', []),
        (Task, '{"name": ["web.1"]}', ["t1"]),
        (Task, '{"id": ["t2"], "label": ["tier=front"]}', ["t2"]),
        (Task, '{"label": ["tier=back"]}', []),
        (Task, '{"desired-state": ["running"]}', ["t1"]),
        (Task, '{"desired-state": ["shutdown", "ready"]}', ["t2"]),
        (Volume, '{"driver": ["nfs"]}', []),
    ],
)
def test_select(cluster: SmallCluster, kind: type[Object], text: str, expected: list[str]) -> None:
    cluster.change(cluster.task("t2"), desired_state=DesiredState.SHUTDOWN)
    assert ids(cluster, kind, text) == expected


def test_up_to_date_filter(cluster: SmallCluster) -> None:
    assert ids(cluster, Task, '{"_up-to-date": {"true": true}}') == ["t1", "t2"]
    cluster.update(replace(spec(), task=replace(spec().task, force_update=1)))
    cluster.change(cluster.task("t2"), revision=2)
    assert ids(cluster, Task, '{"_up-to-date": {"true": true}}') == ["t2"]


def test_tasks_of_a_removed_node(cluster: SmallCluster) -> None:
    cluster.transact(lambda tx: tx.remove(Node, "n1"))
    assert ids(cluster, Task, '{"node": ["n1"]}') == ["t1", "t2"]


@pytest.mark.parametrize(
    ("kind", "text", "message"),
    [
        (Service, '{"bogus": ["x"]}', "invalid filter 'bogus'"),
        (Node, '{"role": ["boss"]}', "invalid role filter: 'boss'"),
        (Task, '{"desired-state": ["happy"]}', "invalid desired-state filter: 'happy'"),
    ],
)
def test_invalid_filters(
    cluster: SmallCluster, kind: type[Object], text: str, message: str
) -> None:
    with pytest.raises(Rejected, match=message):
        ids(cluster, kind, text)


def test_tasks_of_a_missing_service(cluster: SmallCluster) -> None:
    with pytest.raises(CallError, match="service nope not found") as caught:
        ids(cluster, Task, '{"service": ["nope"]}')
    assert caught.value.code is Code.NOT_FOUND


def test_service_filter_uses_task_index(cluster: SmallCluster) -> None:
    """Reverse proxies list the tasks of every service, one service at a time."""

    class NoWalk(Tables):
        def all(self, kind: Any) -> Any:
            assert kind is not Task
            return super().all(kind)

    tables = NoWalk()
    tables.__dict__.update(cluster.tables.__dict__)
    filters = {"service": (cluster.service().id,), "desired-state": ("running",)}
    assert len(select(tables, Task, filters)) == 2


def test_resolve(cluster: SmallCluster) -> None:
    web = cluster.service()
    assert resolve(cluster.tables, Service, "web") == web
    assert resolve(cluster.tables, Service, web.id) == web
    assert resolve(cluster.tables, Network, "id-f").name == "front"
    assert resolve(cluster.tables, Task, "web.1.t1").id == "t1"
    with pytest.raises(CallError, match=r"network id- is ambiguous \(2 matches found\)"):
        resolve(cluster.tables, Network, "id-")
    for kind, text in ((Node, "node x not found"), (Volume, "get x: no such volume")):
        with pytest.raises(CallError, match=text):
            resolve(cluster.tables, kind, "x")


def test_service_being_removed_is_hidden(cluster: SmallCluster) -> None:
    cluster.change(cluster.service(), is_removing=True)
    assert ids(cluster, Service, '{"name": ["web"]}') == ["website"]
    with pytest.raises(CallError, match="not found"):
        resolve(cluster.tables, Service, "web")
    # Its tasks are still stopping, and `docker stack rm` waits for them.
    assert ids(cluster, Task, '{"label": ["tier=front"]}') == ["t1", "t2"]
    assert cluster.task().node_id == NodeId("n1")


def test_stopped_tasks_of_removed_service_are_hidden(cluster: SmallCluster) -> None:
    """`docker stack rm --detach=false` waits forever once it has seen such a task."""
    task = cluster.task()
    cluster.change(task, status=replace(task.status, state=TaskState.SHUTDOWN))
    assert ids(cluster, Task, '{"label": ["tier=front"]}') == ["t1", "t2"]
    cluster.change(cluster.service(), is_removing=True)
    assert ids(cluster, Task, '{"label": ["tier=front"]}') == ["t2"]
