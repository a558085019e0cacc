"""Tests for converting store changes to Docker events."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from skep.domain.base import pairs, replace
from skep.domain.rows.nodes import Availability, Node, NodeState
from skep.domain.rows.objects import Network, Secret, Task
from skep.domain.rows.states import TaskState
from skep.errors import Rejected
from skep.manager.api.control.core.services import remove_service
from skep.manager.api.dockerapi.core.events import EventFeed, parse_time
from skep.manager.api.dockerapi.core.filters import parse_filters
from skep.manager.api.dockerapi.core.tasks import container_id
from skep.manager.database.store.core.command import Change, encode_command
from skep.manager.database.store.core.transaction import Transaction
from tests.unit.manager.api.dockerapi.core.cluster import SmallCluster, running, spec
from tests.unit.manager.build import service_spec


class RecordingCluster(SmallCluster):
    """A cluster that records the changes to its store."""

    def __init__(self) -> None:
        self.changes: list[Change] = []
        super().__init__()
        self.changes.clear()

    def transact(self, fn: Callable[..., Any]) -> Any:
        version = self.database.version + 1
        tx = Transaction(self.tables, version * 10)
        result = fn(tx)
        if not tx.is_empty:
            command = encode_command(version * 10, tx.changes())
            self.changes += self.database.apply(version, command)
        return result

    def events(self, filters: str = "") -> list[tuple[str, str, dict[str, str]]]:
        changes, self.changes = self.changes, []
        events = EventFeed(parse_filters(filters)).convert(changes)
        return [(event["Type"], event["Action"], event["Actor"]["Attributes"]) for event in events]


@pytest.fixture
def cluster() -> RecordingCluster:
    return RecordingCluster()


def test_service_lifecycle_events(cluster: RecordingCluster) -> None:
    cluster.create(service_spec("ev"))
    assert cluster.events() == [("service", "create", {"name": "ev"})]
    cluster.update(service_spec("ev", replicas=3))
    [(_, action, attributes)] = cluster.events()
    assert action == "update"
    assert attributes == {"name": "ev", "replicas.new": "3", "replicas.old": "1"}
    forced = replace(service_spec("ev").task, force_update=1)
    cluster.update(replace(service_spec("ev", replicas=3), task=forced))
    assert cluster.events()[0][2] == {"name": "ev", "updatestate.new": "updating"}
    # Its tasks are still stopping, but Docker clients already see it as removed.
    cluster.remove(remove_service, "ev")
    assert ("service", "remove", {"name": "ev"}) in cluster.events()
    cluster.transact(lambda tx: tx.remove(type(cluster.service("ev")), cluster.service("ev").id))
    assert cluster.events() == []


def test_new_image(cluster: RecordingCluster) -> None:
    with_image = replace(spec(), task=replace(spec().task, engine="docker"))
    run = replace(with_image.task.run, image="demo:v2")
    cluster.update(replace(with_image, task=replace(with_image.task, run=run)))
    attributes = cluster.events()[0][2]
    assert (attributes["image.old"], attributes["image.new"]) == ("", "demo:v2")


def test_nodes(cluster: RecordingCluster) -> None:
    cluster.change(cluster.tables.get(Node, "n1"), availability=Availability.DRAIN)
    cluster.change(cluster.tables.get(Node, "n1"), state=NodeState.DOWN)
    cluster.change(cluster.tables.get(Node, "n1"), labels=pairs({"a": "b"}))
    assert [attributes for _, _, attributes in cluster.events()] == [
        {"name": "n1", "availability.new": "drain", "availability.old": "active"},
        {"name": "n1", "state.new": "down", "state.old": "ready"},
        {"name": "n1"},
    ]


def test_containers(cluster: RecordingCluster) -> None:
    task = running("t3", 3, 9, service_id=cluster.service().id)
    cluster.transact(lambda tx: tx.create(task))
    cluster.change(task, status=replace(task.status, message="still runs"))
    cluster.change(task, status=replace(task.status, state=TaskState.FAILED, exit_code=3))
    cluster.transact(lambda tx: tx.remove(Task, "t3"))
    changes = tuple(cluster.changes)
    events = cluster.events(
        '{"type": ["container"], "label": ["com.docker.swarm.service.name=web"]}'
    )
    assert [action for _, action, _ in events] == ["start", "die", "destroy"]
    assert events[1][2]["exitCode"] == "3"
    # Events use the same container ID as the container list.
    [event, *_] = EventFeed({}).convert(changes)
    assert event["Actor"]["ID"] == container_id(task)


@pytest.mark.parametrize(
    ("filters", "count"),
    [
        ('{"type": ["secret", "config"]}', 1),
        ('{"event": ["remove"], "scope": ["swarm"]}', 1),
        ('{"scope": ["local"]}', 0),
        ('{"secret": ["ke"]}', 1),
        ('{"secret": ["sec"]}', 1),
        ('{"network": ["key"]}', 0),
        ('{"container": ["x"]}', 0),
        ('{"label": ["x"]}', 0),
    ],
)
def test_filters(cluster: RecordingCluster, filters: str, count: int) -> None:
    cluster.transact(lambda tx: tx.remove(Secret, "sec"))
    cluster.change(cluster.tables.get(Network, "id-front"), message="x")
    assert len(cluster.events(filters)) == count


def test_unknown_filter() -> None:
    with pytest.raises(Rejected, match="invalid filter 'bogus'"):
        EventFeed({"bogus": ("x",)})


def test_event_timestamps(cluster: RecordingCluster) -> None:
    cluster.change(cluster.tables.get(Node, "n1"), state=NodeState.DOWN)
    at_ns = cluster.database.wall_ns
    cluster.transact(lambda tx: tx.remove(Secret, "sec"))
    # The second commit has no row with a timestamp.
    assert [event["timeNano"] for event in EventFeed({}).convert(cluster.changes)] == [at_ns, at_ns]
    assert len(list(EventFeed({}).replay(cluster.changes, at_ns, at_ns))) == 2
    assert not list(EventFeed({}).replay(cluster.changes, at_ns + 1))
    assert not list(EventFeed({}).replay(cluster.changes, 0, at_ns - 1))


def test_parse_time() -> None:
    assert parse_time("") is None
    assert parse_time("0") == 0
    assert parse_time("1795402598") == 1795402598_000000000
    assert parse_time("1795402598.25") == 1795402598_250000000
    assert parse_time("1795402598.3276844171") == 1795402598_327684417
    for bad in ("soon", "-5", ".5", "1.x", "9" * 5000):
        with pytest.raises(Rejected):
            parse_time(bad)
