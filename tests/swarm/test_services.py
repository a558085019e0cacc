"""Compares service and task requests between Swarm and Skep."""

from __future__ import annotations

import copy
from typing import Any

import pytest

from tests.support.dockerd import BUSYBOX
from tests.swarm.bodies import SERVICES, TASKS_OF_WEB, Body, service
from tests.swarm.comparison import ServerPair

UPDATE = "/services/web/update?version={version}"
ROLLBACK = f"{UPDATE}&rollback=previous"


def test_basic_service(both: ServerPair) -> None:
    both.request("POST", "/services/create", service(), web="ID")
    both.request("POST", "/services/create", service())
    both.wait_for_tasks("running", 1)
    both.request("GET", "/services")
    both.request("GET", "/services?status=true")
    both.request("GET", "/services/web?insertDefaults=false", version="Version.Index", spec="Spec")
    both.request("GET", "/services/web?insertDefaults=true")
    both.request("GET", "/services/{web}")
    both.request("GET", "/services/nope")
    both.request("GET", "/services", query={"name": ["we"], "mode": ["replicated"]})
    both.request("GET", "/services", query={"bogus": ["nope"]})
    both.request("GET", TASKS_OF_WEB, tasks="")
    both.request("GET", "/tasks/{tasks[0][ID]}")
    both.request("GET", "/tasks/nope")
    for name, value in (
        *(("_up-to-date", "true"), ("desired-state", "shutdown"), ("desired-state", "nope")),
        *(("service", "nope"), ("node", "nope"), ("bogus", "nope")),
    ):
        both.request("GET", "/tasks", query={name: [value]})


def _scaled(kept: Body) -> Body:
    return {**kept["spec"], "Mode": {"Replicated": {"Replicas": 2}}}


def _wait_for_update(both: ServerPair, state: str) -> None:
    both.wait_until("/services/web", lambda web: web.get("UpdateStatus", {}).get("State") == state)


def test_updates(both: ServerPair) -> None:
    both.request("POST", "/services/create", service())
    both.request("GET", "/services/web", version="Version.Index", spec="Spec")
    both.request("POST", UPDATE, _scaled)
    # The version is now outdated.
    both.request("POST", UPDATE, _scaled)
    both.wait_for_tasks("running", 2)
    both.request("GET", "/services/web", version="Version.Index", spec="Spec")

    def with_variable(kept: Body) -> Body:
        spec: Body = copy.deepcopy(kept["spec"])
        spec["TaskTemplate"]["ContainerSpec"]["Env"] = ["A=1"]
        return spec

    both.request("POST", UPDATE, with_variable)
    _wait_for_update(both, "completed")
    both.request("GET", "/services/web", version="Version.Index", updated="Spec")
    both.request("POST", ROLLBACK, lambda kept: kept["updated"])
    _wait_for_update(both, "rollback_completed")
    both.request("GET", "/services/web", version="Version.Index", restored="Spec")
    for side in both.sides:
        assert side.saved["restored"] == side.saved["spec"] != side.saved["updated"]
    both.request("POST", "/services/web/update", lambda kept: kept["spec"])
    both.request("POST", "/services/nope/update?version=1", service("nope"))
    both.request("DELETE", "/services/web")
    both.request("DELETE", "/services/web")


def test_only_swarm_rolls_back_scaling(both: ServerPair) -> None:
    """This difference is not in the table, where it would accept any rejected update."""
    both.request("POST", "/services/create", service())
    both.wait_for_tasks("running", 1)
    both.request("GET", "/services/web", version="Version.Index", spec="Spec")
    both.request("POST", UPDATE, _scaled)
    both.wait_for_tasks("running", 2)
    both.request("GET", "/services/web", version="Version.Index")
    swarm, skep = (side.request("POST", ROLLBACK, _scaled) for side in both.sides)
    assert (swarm.status, skep.status) == (200, 400)
    assert "does not have a previous spec" in skep.body["message"]
    modes = [side.request("GET", "/services/web").body["Spec"]["Mode"] for side in both.sides]
    assert [mode["Replicated"]["Replicas"] for mode in modes] == [1, 2]


@pytest.mark.parametrize("client", SERVICES)
def test_services_of_each_client(both: ServerPair, client: str) -> None:
    """A service reads back as it was written, and its spec can be submitted again."""
    both.request("POST", "/networks/create", {"Name": "back", "Driver": "overlay"}, back="Id")
    both.request("POST", "/secrets/create", {"Name": "key", "Data": "aGk="}, key="ID")
    both.request("POST", "/configs/create", {"Name": "conf", "Data": "aGk="}, conf="ID")
    both.request("POST", "/services/create", SERVICES[client], warnings="Warnings")
    # The table accepts any warning, but only published ports are a reason for one here.
    saved = both.sides[1].saved
    has_ports = bool(SERVICES[client](saved)["EndpointSpec"]["Ports"])
    is_note = ["for IPv6 clients of web;" in warning for warning in saved["warnings"] or ()]
    assert is_note == ([True] if has_ports else []), saved["warnings"]
    both.wait_for_tasks("running", 1)
    both.request("GET", "/services/web", version="Version.Index", spec="Spec")
    both.request("GET", "/services/web?insertDefaults=true")
    both.request("GET", TASKS_OF_WEB)
    both.request("POST", "/services/web/update?version={version}", lambda kept: kept["spec"])
    both.request("GET", "/services/web")
    if client == "many options":
        for path in ("/secrets/key", "/configs/conf"):
            both.request("DELETE", path)


@pytest.mark.parametrize(
    ("mode", "state"),
    [
        ({"Global": {}}, "running"),
        ({"ReplicatedJob": {"MaxConcurrent": 2, "TotalCompletions": 2}}, "complete"),
        ({"ReplicatedJob": {}}, "complete"),
        ({"GlobalJob": {}}, "complete"),
    ],
)
def test_modes(both: ServerPair, mode: Body, state: str) -> None:
    container = {"Image": BUSYBOX, "Args": ["sleep", "10000"] if state == "running" else ["true"]}
    task = {"ContainerSpec": container, "RestartPolicy": {"Condition": "none"}}
    both.request("POST", "/services/create", service(task=task, Mode=mode))
    both.wait_for_tasks(state, 2 if "TotalCompletions" in str(mode) else 1)
    both.request("GET", "/services/web")
    both.request("GET", "/services?status=true")
    both.request("GET", TASKS_OF_WEB)


@pytest.mark.parametrize(
    "more",
    [
        {"Name": "a b"},
        {"Mode": {"Replicated": {"Replicas": -1}}},
        {"TaskTemplate": {}},
        {"TaskTemplate": {"ContainerSpec": {}}},
        {"task": {"Placement": {"Constraints": ["x"]}}},
        {"task": {"Networks": [{"Target": "nope"}]}},
        {"task": {"Networks": [{"Target": "none"}]}},
        {"EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": 80}] * 2}},
        {"EndpointSpec": {"Mode": "dnsrr", "Ports": [{"TargetPort": 80, "PublishedPort": 80}]}},
    ],
    ids=str,
)
def test_invalid_services(both: ServerPair, more: dict[str, Any]) -> None:
    both.request("POST", "/services/create", service(**more))


@pytest.mark.parametrize("target", ["host", "{host}", "bridge"])
def test_node_local_networks(both: ServerPair, target: str) -> None:
    """Compare `docker service create --network host`, and its use as an external network."""
    both.request("GET", "/networks/host?scope=swarm", host="Id")

    def body(kept: Body) -> Body:
        return service(task={"Networks": [{"Target": target.format_map(kept)}]})

    both.request("POST", "/services/create", body)
    both.wait_for_tasks("running", 1)
    both.request("GET", "/services/web")
    both.request("GET", TASKS_OF_WEB)


def test_containers(both: ServerPair) -> None:
    both.request("POST", "/services/create", service())
    both.wait_for_tasks("running", 1)
    query = {"label": ["com.docker.swarm.service.name=web"]}
    both.request("GET", "/containers/json", query=query, containers="")
    both.request("GET", "/containers/json?all=1&limit=5")
    both.request("POST", "/containers/{containers[0][Id]}/exec", {"Cmd": ["true"]})
    for action in ("json", "logs?stdout=1", "top", "stats?stream=false"):
        both.request("GET", f"/containers/{{containers[0][Id]}}/{action}")
    both.request("GET", "/containers/nope/json")
    both.request("GET", f"/images/{BUSYBOX}/json")
    both.request("GET", "/images/nope/json")
    both.request("GET", "/images/json")
    both.request("GET", "/services/web/logs?stdout=1&stderr=1")
    both.request("GET", "/services/web/logs")
