"""Objects have what a real Swarm's have, by recorded answers of dockerd.

The recordings are not part of the repository.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from skep.domain.base import replace
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Config, Network, Secret
from skep.manager.dockerapi.core import objects
from skep.manager.dockerapi.core.cluster import info_object, swarm_object, version_object
from skep.manager.dockerapi.core.networks import network_object
from skep.manager.dockerapi.core.nodes import node_object
from skep.manager.dockerapi.core.services import service_object, service_status
from skep.manager.dockerapi.core.tasks import task_object
from tests.unit.manager.dockerapi.core.cluster import FACTS, SmallCluster, plain, spec

FOLDER = Path(__file__).parents[6] / "shared" / "reference" / "docker-fixtures"
# What only a daemon with containers, images and plugins of its own can tell, or what is absent
# where it says nothing.
FOREIGN = {
    *("BuildTime", "GitCommit", "GoVersion", "Init", "Isolation", "DNSConfig", "Window", "Monitor"),
    *("Delay", "Expected", "DriverState"),
}


def recorded(name: str, number: int = 2) -> Any:
    path = FOLDER / name / f"{number:02}-response.json"
    if not path.exists():
        pytest.skip(f"there are no recordings in {FOLDER}")
    return json.loads(path.read_text())["body"]


def lacking(theirs: Any, ours: Any, path: str = "") -> list[str]:
    """The keys that a recorded object has and ours hasn't, or with a value of another type."""
    if isinstance(theirs, dict):
        if not isinstance(ours, dict):
            return [f"{path}: {type(ours).__name__}"]
        return [
            problem
            for key, value in theirs.items()
            if key not in FOREIGN
            for problem in (
                lacking(value, ours[key], f"{path}.{key}") if key in ours else [f"{path}.{key}"]
            )
        ]
    if isinstance(theirs, list):
        if not isinstance(ours, list):
            return [f"{path}: {type(ours).__name__}"]
        return lacking(theirs[0], ours[0], f"{path}[0]") if theirs and ours else []
    is_same = theirs is None or ours is None or type(ours) is type(theirs)
    is_number = isinstance(theirs, int | float) and isinstance(ours, int | float)
    return [] if is_same or is_number else [f"{path}: {type(ours).__name__}"]


@pytest.fixture
def cluster() -> SmallCluster:
    return SmallCluster()


@pytest.mark.parametrize("name", ["service-inspect", "service-inspect-updating"])
def test_service(cluster: SmallCluster, name: str) -> None:
    theirs = recorded(name)
    cluster.update(replace(spec(), task=replace(spec().task, force_update=1)))
    theirs["Spec"]["TaskTemplate"]["ContainerSpec"] = {"Image": ""}
    theirs.get("PreviousSpec", {"TaskTemplate": {}})["TaskTemplate"]["ContainerSpec"] = {}
    # Docker's command asks for defaults.
    ours = service_object(cluster.tables, cluster.service(), insert_defaults=True)
    assert lacking(theirs, plain(ours)) == []


def test_task(cluster: SmallCluster) -> None:
    tasks = recorded("node-ps-all", 3)
    theirs = next(each for each in tasks if each["Status"]["PortStatus"])
    theirs["Spec"] |= {"ContainerSpec": {"Image": ""}, "Resources": {}, "Placement": {}}
    assert lacking(theirs, plain(task_object(cluster.tables, cluster.task()))) == []


def test_node(cluster: SmallCluster) -> None:
    theirs = recorded("node-inspect-full")
    # This cluster has no certificate authority.
    del theirs["Description"]["TLSInfo"]
    [manager] = [row for row in cluster.tables.all(Node) if row.id == FACTS.leader_id]
    assert lacking(theirs, node_object(cluster.tables, manager, FACTS)) == []


def test_network(cluster: SmallCluster) -> None:
    for theirs in recorded("network-ls")[:3]:
        for row in cluster.tables.all(Network):
            theirs["Options"].pop("encrypted", None)
            theirs["Labels"] = None
            assert lacking(theirs, network_object(cluster.tables, row)) == []


def test_files(cluster: SmallCluster) -> None:
    for name, row in (("config", Config), ("secret", Secret)):
        theirs = recorded(f"{name}-inspect")
        theirs["Spec"]["Labels"] = {}
        for found in cluster.tables.all(row):
            shown = objects.converters(lambda: FACTS)[row].to_object(cluster.tables, found)
            assert lacking(theirs, shown) == []


def test_cluster(cluster: SmallCluster) -> None:
    theirs = recorded("swarm-join-token-worker")
    theirs["TLSInfo"] = {}
    tokens = {"Worker": "", "Manager": ""}
    assert lacking(theirs, swarm_object(cluster.tables, FACTS, tokens)) == []
    swarm = recorded("info-swarm")["Swarm"]
    swarm["Cluster"]["TLSInfo"] = {}
    assert lacking(swarm, info_object(cluster.tables, FACTS)["Swarm"]) == []
    assert lacking(recorded("version"), version_object(SmallCluster().tables, FACTS)) == []


def test_info_has_a_list_where_a_daemon_has_one(cluster: SmallCluster) -> None:
    """Web pages and scripts go through them."""
    theirs, ours = recorded("info-swarm"), info_object(cluster.tables, FACTS)
    lists = {name for name, value in theirs.items() if isinstance(value, list)}
    assert {name for name in lists if not isinstance(ours.get(name), list)} == set()


def test_status_of_services(cluster: SmallCluster) -> None:
    theirs = recorded("service-ls")[0]["ServiceStatus"]
    assert lacking(theirs, service_status(cluster.tables, cluster.service())) == []
