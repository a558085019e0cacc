"""Tests for the notes and warnings about data placement that a deploy prints."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import replace
from skep.domain.fencing import with_default_fencing
from skep.domain.rows.objects import Volume
from skep.domain.spec.autoscale import AutoscaleSpec
from skep.domain.spec.service import (
    Fencing,
    Placement,
    ServiceMode,
    ServiceSpec,
    UpdateOrder,
    UpdatePolicy,
)
from skep.domain.spec.storage import SHARED, Mount
from skep.explain.storage import anonymous_volume_notes, placement_notes
from tests.unit.domain.mounts import bind, service
from tests.unit.manager.build import node
from tests.unit.manager.orchestration.scheduler.volumes import placed_at
from tests.unit.manager.states import make_mount

NODES = [
    replace(row, description=replace(row.description, engines=("docker",)))
    for row in map(node, ("n1", "n2"))
]
SAFE: dict[str, Any] = {"replicas": 2, "update": UpdatePolicy(order=UpdateOrder.START_FIRST)}


def named_service(name: str, mount: Mount, only_on: str = "", **fields: Any) -> ServiceSpec:
    spec = replace(service(mount, **fields), name=name)
    placement = Placement(constraints=(f"node.id == {only_on}",) if only_on else ())
    return replace(spec, task=replace(spec.task, placement=placement))


def notes(*specs: ServiceSpec, volumes: tuple[Volume, ...] = ()) -> str:
    return "\n".join(placement_notes(specs, specs, volumes, NODES))


@pytest.mark.parametrize(
    ("specs", "reason"),
    [
        ([named_service("a", make_mount("data"), replicas=2)], "its replicas are spread"),
        ([named_service("a", bind("/srv/x"), replicas=2)], "its replicas are spread"),
        (
            [named_service("a", make_mount("data"), mode=ServiceMode.GLOBAL)],
            "a runs on several nodes",
        ),
        (
            [named_service("a", bind("/srv"), "n1"), named_service("b", bind("/srv"), "n2")],
            "their constraints",
        ),
    ],
)
def test_separate_copies_get_a_warning(specs: list[ServiceSpec], reason: str) -> None:
    line = notes(*specs).splitlines()[-1]
    assert "will not see the same files" in line
    assert reason in line


@pytest.mark.parametrize(
    "mount", [make_mount("data"), make_mount("data", driver=SHARED), bind("/srv/x")]
)
def test_several_writers_get_a_warning(mount: Mount) -> None:
    assert "write to the same files" in notes(named_service("a", mount, "n1", replicas=2))


@pytest.mark.parametrize(
    "spec",
    [
        named_service("a", make_mount("data", is_movable=True), **SAFE),
        named_service("a", make_mount("data-{{.Node.Hostname}}"), **SAFE),
        named_service(
            "a", make_mount("data", is_read_only=True), autoscale=AutoscaleSpec(max_replicas=3)
        ),
    ],
)
def test_other_ways_to_separate_copies_get_a_warning(spec: ServiceSpec) -> None:
    assert "will not see the same files" in notes(spec)


def test_copies_that_already_exist_get_a_warning() -> None:
    specs = (named_service("a", make_mount("data")), named_service("b", make_mount("data"), **SAFE))
    assert notes(*specs) == "note: a, b share data, so all their tasks run on one node"
    split = placed_at("data", ("a", 1, "n1"), ("b", 2, "n2"))
    assert "already have data on several nodes" in notes(*specs, volumes=(split,))


@pytest.mark.parametrize(
    "spec",
    [
        named_service("a", make_mount("data")),
        named_service("a", make_mount("data"), "n1", **SAFE),
        named_service("a", make_mount("data-{{.Task.Slot}}"), replicas=2),
        named_service("a", make_mount("data", driver=SHARED), **SAFE),
        named_service("a", bind("/etc/ssl", is_read_only=True), replicas=2),
        named_service("a", bind("/var/run/docker.sock"), replicas=2),
    ],
)
def test_unproblematic_storage_gets_no_note(spec: ServiceSpec) -> None:
    assert notes(spec) == ""


def test_a_constraint_that_excludes_the_data_gets_a_warning() -> None:
    pinned = (placed_at("data", ("a", 1, "n1")),)
    assert "a.1 cannot move" in notes(named_service("a", make_mount("data"), "n2"), volumes=pinned)


def test_a_reader_of_data_on_two_nodes_gets_a_warning() -> None:
    specs = [named_service(name, bind(f"/srv/{name}")) for name in "ab"]
    volumes = (placed_at("/srv/a", ("a", 1, "n1")), placed_at("/srv/b", ("b", 1, "n2")))
    lines = notes(*specs, named_service("backup", bind("/srv", is_read_only=True)), volumes=volumes)
    assert "data on several nodes" in lines
    assert "run on one node" not in lines


def test_a_single_writer_that_is_not_fenced_yet_gets_a_warning() -> None:
    assert "is not fenced until its next deploy" in notes(
        named_service("a", make_mount("d", driver=SHARED))
    )


def test_default_fencing_is_stated_with_its_cost() -> None:
    line = notes(with_default_fencing(named_service("a", make_mount("data", driver=SHARED)), NODES))
    assert "'x-on-disconnect: stop-after 5m'" in line
    assert "stops if the cluster has no leader for that long" in line


def test_a_stop_first_replica_that_fails_over_at_once_gets_a_note() -> None:
    stop_first = UpdatePolicy(order=UpdateOrder.STOP_FIRST)
    stateless = named_service("a", bind("/etc/ssl", is_read_only=True), update=stop_first)
    assert "its old task may still be running" in notes(stateless)
    assert notes(replace(stateless, fencing=Fencing.KEEP)) == ""
    assert notes(named_service("a", make_mount("data"), update=stop_first)) == ""


def test_anonymous_volumes_are_retained_or_scratch_space() -> None:
    single = service(make_mount())
    lines = anonymous_volume_notes([single, replace(single, replicas=2)], ())
    assert ["are retained" in line for line in lines] == [False, True]
    assert ["scratch space" in line for line in lines] == [True, False]


def test_services_that_share_several_paths_get_one_note() -> None:
    specs = [named_service(name, bind(f"/data/{name}")) for name in "abc"]
    core = named_service("core", bind("/data"))
    assert notes(*specs, core).startswith("note: a, b, c, core share /data/a, /data/b, ")
    assert len(notes(*specs, core).splitlines()) == len(notes(*specs).splitlines()) == 1


def test_unchanged_services_get_their_warnings_but_no_notes() -> None:
    specs = [named_service("a", bind("/srv/a")), named_service("b", make_mount("data"), replicas=2)]
    lines = placement_notes((), specs, (), NODES, specs)
    assert [line.partition(": b: ")[0] for line in lines] == ["warning", "warning"]
    assert "start-first" not in "".join(lines)
