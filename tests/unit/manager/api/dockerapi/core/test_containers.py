"""Tests for the containers that `docker ps` lists."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import SECOND_NS, TaskId, replace
from skep.domain.rows.objects import TaskStatus
from skep.domain.rows.states import TaskState
from skep.errors import CallError, Rejected
from skep.manager.api.dockerapi.core.container_objects import container_object
from skep.manager.api.dockerapi.core.containers import container_list, find_task_by_container
from skep.manager.api.dockerapi.core.tasks import container_id, placeholder_id
from tests.unit.manager.api.dockerapi.core.cluster import SmallCluster, running

NOW_NS = 180 * SECOND_NS


def containers(
    cluster: SmallCluster, *, include_stopped: bool, **filters: tuple[str, ...]
) -> list[Any]:
    return [
        container
        for container in container_list(
            cluster.tables, filters, NOW_NS, include_stopped=include_stopped
        )
        if container
    ]


def names(
    cluster: SmallCluster, *, include_stopped: bool = False, **filters: tuple[str, ...]
) -> list[str]:
    return [
        container["Names"][0]
        for container in containers(cluster, include_stopped=include_stopped, **filters)
    ]


def test_running_tasks_are_listed_as_containers() -> None:
    cluster = SmallCluster()
    failed = TaskStatus(state=TaskState.FAILED, since_ns=60 * SECOND_NS, exit_code=3)
    cluster.change(cluster.task("t2"), status=failed)
    assert names(cluster) == ["/web.1.t1"]
    assert sorted(names(cluster, include_stopped=True)) == ["/web.1.t1", "/web.2.t2"]
    assert names(cluster, status=("exited",)) == ["/web.2.t2"]
    assert names(cluster, label=("com.docker.swarm.service.name=web",)) == ["/web.1.t1"]
    assert names(cluster, name=("db",)) == names(cluster, label=("other",)) == []
    listed = containers(cluster, include_stopped=True)
    by_task = {
        str(find_task_by_container(cluster.tables, container["Id"]).id): container
        for container in listed
    }
    assert (by_task["t1"]["State"], by_task["t1"]["Status"]) == ("running", "Up 2 minutes")
    assert by_task["t2"]["Status"] == "Exited (3) 2 minutes ago"
    assert by_task["t1"]["Command"] == "serve"


def test_container_id_differs_from_task_id() -> None:
    """Otherwise `docker inspect` would show the container when the user means the task."""
    cluster = SmallCluster()
    id_ = container_id(cluster.task())
    assert len(id_) == 64
    int(id_, 16)
    for ref in (id_, id_[:5], "web.1", "web.1.t1"):
        assert find_task_by_container(cluster.tables, ref) == cluster.task()
    for ref in ("t1", "nope"):
        with pytest.raises(CallError, match=f"No such container: {ref}$"):
            find_task_by_container(cluster.tables, ref, match_hostname=False)
    with pytest.raises(CallError, match="multiple containers found"):
        find_task_by_container(cluster.tables, id_[:2])


def test_container_uses_id_reported_by_engine() -> None:
    """Applications look up their own container, and correlate it with metrics from other tools."""
    cluster, engine_id = SmallCluster(), bytes(range(0xA0, 0xC0))
    cluster.change(cluster.task(), status=replace(cluster.task().status, container_id=engine_id))
    placeholder = placeholder_id(cluster.task())
    first, second = sorted(
        containers(cluster, include_stopped=False), key=lambda container: container["Names"][0]
    )
    assert first["Id"] == container_id(cluster.task()) == engine_id.hex()
    assert second["Id"] == placeholder_id(cluster.task("t2"))
    for ref in (engine_id.hex(), engine_id.hex()[:12], "a0a", "web.1.t1", "/web.1.t1", placeholder):
        assert find_task_by_container(cluster.tables, ref) == cluster.task(), ref
        if not ref.startswith(("web", "/")):
            assert names(cluster, id=(ref,)) == ["/web.1.t1"], ref
    for ref in ("a0b", "a1", "", "zz"):
        with pytest.raises(CallError, match=r"No such container|required"):
            find_task_by_container(cluster.tables, ref)


def test_container_is_found_by_hostname() -> None:
    """The Docker CLI truncates task IDs to the same length, and must still find those tasks."""
    cluster = SmallCluster()
    row = running("0123456789abcdefghijklmno", 3, 9, service_id=cluster.service().id)
    cluster.transact(lambda tx: tx.create(row))
    assert find_task_by_container(cluster.tables, "0123456789ab").id == row.id
    for ref, match_hostname in (("0123456789ab", False), ("0123456789abc", True), (row.id, True)):
        with pytest.raises(CallError, match="No such container"):
            find_task_by_container(cluster.tables, ref, match_hostname=match_hostname)


def test_unknown_filter_is_rejected() -> None:
    with pytest.raises(
        Rejected, match="invalid filter 'color'; supported filters: ancestor, before,"
    ):
        names(SmallCluster(), color=("red",))
    for name, value in (("name", "web[12]"), ("publish", "x"), ("exited", "x"), ("health", "ok")):
        with pytest.raises(Rejected, match=f"invalid filter '{name}="):
            names(SmallCluster(), include_stopped=False, **{name: (value,)})
    with pytest.raises(Rejected, match="invalid filter 'status=gone'"):
        names(SmallCluster(), status=("gone",))


@pytest.mark.parametrize(
    ("name", "matching", "non_matching"),
    [
        ("network", "front", "back"),
        ("network", "id-front", "fro"),
        ("ancestor", "process", "nginx:2"),
        ("is-task", "true", "false"),
        ("health", "none", "healthy"),
        ("name", r"^/web\.", "^eb"),
        ("name", "db|^web.*t", "web$"),
        ("publish", "8000-8081/tcp", "8080"),
        ("expose", "81", "81/udp"),
    ],
)
def test_filters_used_by_web_dashboards(name: str, matching: str, non_matching: str) -> None:
    cluster = SmallCluster()
    assert len(names(cluster, include_stopped=False, **{name: (matching, non_matching)})) == 2
    assert names(cluster, include_stopped=False, **{name: (non_matching,)}) == []


def test_container_addresses_are_network_addresses() -> None:
    first, *_ = containers(SmallCluster(), include_stopped=False)
    address = first["NetworkSettings"]["Networks"]["front"]["IPAddress"]
    assert address.startswith("10.0.1.")
    first, *_ = containers(SmallCluster("relay"), include_stopped=False)
    assert first["NetworkSettings"]["Networks"]["front"]["IPAddress"] == ""


@pytest.mark.parametrize(
    ("changes", "health", "status"),
    [
        ({"state": TaskState.STARTING, "pid": None}, None, "Created"),
        ({"state": TaskState.STARTING}, "starting", "Up 2 minutes (health: starting)"),
        ({}, "healthy", "Up 2 minutes (healthy)"),
        ({"is_healthy": False}, "unhealthy", "Up 2 minutes (unhealthy)"),
        ({"state": TaskState.FAILED, "exit_code": 1}, "unhealthy", "Exited (1) 2 minutes ago"),
        ({"has_image_check": False}, None, "Up 2 minutes"),
    ],
)
def test_health(changes: dict[str, Any], health: str | None, status: str) -> None:
    cluster = SmallCluster()
    checked = replace(cluster.task().status, has_image_check=True)
    task = replace(cluster.task(), id=TaskId("t3"), status=replace(checked, **changes))
    cluster.transact(lambda tx: tx.create(task))
    state = container_object(cluster.tables, task)["State"]
    assert state.get("Health", {}).get("Status") == health
    [listed] = containers(cluster, include_stopped=True, health=(health or "none",), name=("t3",))
    assert listed["Status"] == status
    assert ("/web.1.t3" in names(cluster)) == status.startswith("Up") == state["Running"]


def test_position_filters_and_limit() -> None:
    cluster = SmallCluster()
    newer, older = names(cluster)
    assert names(cluster, before=(newer,)) == [older]
    assert names(cluster, since=(older,)) == [newer]
    assert names(cluster, since=(newer,)) == []
    assert len(list(container_list(cluster.tables, {}, 0, include_stopped=False, limit=1))) == 1
