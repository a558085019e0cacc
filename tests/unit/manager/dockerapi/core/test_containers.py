"""What `docker ps` shows of a cluster."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.objects import TaskStatus
from skep.domain.rows.states import TaskState
from skep.errors import CallError, Rejected
from skep.manager.dockerapi.core.containers import container_list, find_task_by_container
from skep.manager.dockerapi.core.tasks import container_id, placeholder_id
from tests.unit.manager.dockerapi.core.cluster import SmallCluster, running

NOW_NS = 180 * SECOND_NS


def containers(of: SmallCluster, *, is_all: bool, **filters: tuple[str, ...]) -> list[Any]:
    return [
        each for each in container_list(of.tables, filters, NOW_NS, include_stopped=is_all) if each
    ]


def names(of: SmallCluster, *, is_all: bool = False, **filters: tuple[str, ...]) -> list[str]:
    return [each["Names"][0] for each in containers(of, is_all=is_all, **filters)]


def test_running_tasks_are_listed_like_containers() -> None:
    of = SmallCluster()
    ended = TaskStatus(state=TaskState.FAILED, since_ns=60 * SECOND_NS, exit_code=3)
    of.change(of.task("t2"), status=ended)
    assert names(of) == ["/web.1.t1"]
    assert sorted(names(of, is_all=True)) == ["/web.1.t1", "/web.2.t2"]
    assert names(of, status=("exited",)) == ["/web.2.t2"]
    assert names(of, label=("com.docker.swarm.service.name=web",)) == ["/web.1.t1"]
    assert names(of, name=("db",)) == names(of, label=("other",)) == []
    found = containers(of, is_all=True)
    shown = {str(find_task_by_container(of.tables, each["Id"]).id): each for each in found}
    assert (shown["t1"]["State"], shown["t1"]["Status"]) == ("running", "Up 2 minutes")
    assert shown["t2"]["Status"] == "Exited (3) 2 minutes ago"
    assert shown["t1"]["Command"] == "serve"


def test_a_container_has_an_id_of_its_own() -> None:
    """`docker inspect` would show the container where a task is meant."""
    of = SmallCluster()
    id_ = container_id(of.task())
    assert len(id_) == 64
    int(id_, 16)
    for ref in (id_, id_[:5], "web.1", "web.1.t1"):
        assert find_task_by_container(of.tables, ref) == of.task()
    for ref in ("t1", "nope"):
        with pytest.raises(CallError, match=f"No such container: {ref}$"):
            find_task_by_container(of.tables, ref, match_hostname=False)
    with pytest.raises(CallError, match="multiple containers found"):
        find_task_by_container(of.tables, id_[:2])


def test_a_container_has_the_id_of_its_engine() -> None:
    """Programs look for their own container, and join what others measure of it."""
    of, engines = SmallCluster(), bytes(range(0xA0, 0xC0))
    of.change(of.task(), status=replace(of.task().status, container_id=engines))
    invented = placeholder_id(of.task())
    first, second = sorted(containers(of, is_all=False), key=lambda each: each["Names"][0])
    assert first["Id"] == container_id(of.task()) == engines.hex()
    assert second["Id"] == placeholder_id(of.task("t2"))
    for ref in (engines.hex(), engines.hex()[:12], "a0a", "web.1.t1", "/web.1.t1", invented):
        assert find_task_by_container(of.tables, ref) == of.task(), ref
        if not ref.startswith(("web", "/")):
            assert names(of, id=(ref,)) == ["/web.1.t1"], ref
    for ref in ("a0b", "a1", "", "zz"):
        with pytest.raises(CallError, match=r"No such container|required"):
            find_task_by_container(of.tables, ref)


def test_a_container_is_found_by_its_hostname() -> None:
    """The `docker` command shows tasks by as much of their ids, and must find these."""
    of = SmallCluster()
    row = running("0123456789abcdefghijklmno", 3, 9, service_id=of.service().id)
    of.do(lambda tx: tx.create(row))
    assert find_task_by_container(of.tables, "0123456789ab").id == row.id
    for ref, has_hostnames in (("0123456789ab", False), ("0123456789abc", True), (row.id, True)):
        with pytest.raises(CallError, match="No such container"):
            find_task_by_container(of.tables, ref, match_hostname=has_hostnames)


def test_an_unknown_filter_isn_t_ignored() -> None:
    with pytest.raises(Rejected, match="invalid filter 'volume'; supported filters: ancestor, id,"):
        names(SmallCluster(), volume=("data",))
    with pytest.raises(Rejected, match="invalid filter 'status=gone'"):
        names(SmallCluster(), status=("gone",))


@pytest.mark.parametrize(
    ("name", "fitting", "other"),
    [
        ("network", "front", "back"),
        ("network", "id-front", "fro"),
        ("ancestor", "process", "nginx:2"),
        ("is-task", "true", "false"),
    ],
)
def test_filters_of_web_pages(name: str, fitting: str, other: str) -> None:
    of = SmallCluster()
    assert len(names(of, is_all=False, **{name: (fitting, other)})) == 2
    assert names(of, is_all=False, **{name: (other,)}) == []


def test_addresses_are_those_on_networks() -> None:
    first, *_ = containers(SmallCluster(), is_all=False)
    address = first["NetworkSettings"]["Networks"]["front"]["IPAddress"]
    assert address.startswith("10.0.1.")
    first, *_ = containers(SmallCluster("relay"), is_all=False)
    assert first["NetworkSettings"]["Networks"]["front"]["IPAddress"] == ""
