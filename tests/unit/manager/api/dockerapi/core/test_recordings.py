"""Tests that Skep's objects have the same fields as recorded responses from a real Swarm.

The recordings retain only the keys and the types of the values.
"""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import replace
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Config, Network, Secret
from skep.manager.api.dockerapi.core import objects
from skep.manager.api.dockerapi.core.cluster import info_object, swarm_object, version_object
from skep.manager.api.dockerapi.core.networks import network_object
from skep.manager.api.dockerapi.core.nodes import node_object
from skep.manager.api.dockerapi.core.services import service_object, service_status
from skep.manager.api.dockerapi.core.tasks import task_object
from tests.support.conformance import load_cases
from tests.unit.manager.api.dockerapi.core.cluster import FACTS, SmallCluster, as_json, spec

# Keys that only a daemon with its own containers, images and plugins can report, or that are
# omitted when empty.
IGNORED_KEYS = {
    *("BuildTime", "GitCommit", "GoVersion", "Init", "Isolation", "DNSConfig", "Window", "Monitor"),
    *("Delay", "Expected", "DriverState"),
}


def recorded(name: str) -> Any:
    return next(case["body"] for case in load_cases("docker-responses") if case["id"] == name)


def missing_keys(theirs: Any, ours: Any, path: str = "") -> list[str]:
    """Return the keys of a recorded object that are missing from ours or have a different type."""
    if isinstance(theirs, dict):
        if not isinstance(ours, dict):
            return [f"{path}: {type(ours).__name__}"]
        return [
            problem
            for key, value in theirs.items()
            if key not in IGNORED_KEYS
            for problem in (
                missing_keys(value, ours[key], f"{path}.{key}")
                if key in ours
                else [f"{path}.{key}"]
            )
        ]
    if isinstance(theirs, list):
        if not isinstance(ours, list):
            return [f"{path}: {type(ours).__name__}"]
        return missing_keys(theirs[0], ours[0], f"{path}[0]") if theirs and ours else []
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
    # The Docker CLI requests the defaults.
    ours = service_object(cluster.tables, cluster.service(), insert_defaults=True)
    assert missing_keys(theirs, as_json(ours)) == []


def test_task(cluster: SmallCluster) -> None:
    [theirs] = recorded("node-ps-all")
    theirs["Spec"] |= {"ContainerSpec": {"Image": ""}, "Resources": {}, "Placement": {}}
    assert missing_keys(theirs, as_json(task_object(cluster.tables, cluster.task()))) == []


def test_node(cluster: SmallCluster) -> None:
    theirs = recorded("node-inspect-full")
    # This cluster has no CA.
    del theirs["Description"]["TLSInfo"]
    [manager] = [row for row in cluster.tables.all(Node) if row.id == FACTS.leader_id]
    assert missing_keys(theirs, node_object(cluster.tables, manager, FACTS)) == []


def test_network(cluster: SmallCluster) -> None:
    for theirs in recorded("network-ls"):
        for row in cluster.tables.all(Network):
            theirs["Options"].pop("encrypted", None)
            theirs["Labels"] = None
            assert missing_keys(theirs, network_object(cluster.tables, row)) == []


def test_configs_and_secrets(cluster: SmallCluster) -> None:
    for name, kind in (("config", Config), ("secret", Secret)):
        theirs = recorded(f"{name}-inspect")
        theirs["Spec"]["Labels"] = {}
        for stored in cluster.tables.all(kind):
            ours = objects.converters(lambda: FACTS)[kind].to_object(cluster.tables, stored)
            assert missing_keys(theirs, ours) == []


def test_cluster(cluster: SmallCluster) -> None:
    theirs = recorded("swarm-join-token-worker")
    theirs["TLSInfo"] = {}
    tokens = {"Worker": "", "Manager": ""}
    assert missing_keys(theirs, swarm_object(cluster.tables, FACTS, tokens)) == []
    swarm = recorded("info-swarm")["Swarm"]
    swarm["Cluster"]["TLSInfo"] = {}
    assert missing_keys(swarm, info_object(cluster.tables, FACTS)["Swarm"]) == []
    assert missing_keys(recorded("version"), version_object(SmallCluster().tables, FACTS)) == []


def test_info_has_same_list_fields_as_dockerd(cluster: SmallCluster) -> None:
    """Dashboards and scripts iterate over these lists."""
    theirs, ours = recorded("info-swarm"), info_object(cluster.tables, FACTS)
    lists = {name for name, value in theirs.items() if isinstance(value, list)}
    assert {name for name in lists if not isinstance(ours.get(name), list)} == set()


def test_service_status(cluster: SmallCluster) -> None:
    theirs = recorded("service-ls")[0]["ServiceStatus"]
    assert missing_keys(theirs, service_status(cluster.tables, cluster.service())) == []
