"""Compares service and task requests between Swarm and Skep."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.dockerd import BUSYBOX
from tests.swarm.answers import Both
from tests.swarm.bodies import SERVICES, TASKS_OF_WEB, Body, service


def test_basic_service(both: Both) -> None:
    both.ask("POST", "/services/create", service(), web="ID")
    both.ask("POST", "/services/create", service())
    both.until_tasks("running", 1)
    both.ask("GET", "/services")
    both.ask("GET", "/services?status=true")
    both.ask("GET", "/services/web?insertDefaults=false", version="Version.Index", spec="Spec")
    both.ask("GET", "/services/web?insertDefaults=true")
    both.ask("GET", "/services/{web}")
    both.ask("GET", "/services/nope")
    both.ask("GET", "/services", query={"name": ["we"], "mode": ["replicated"]})
    both.ask("GET", "/services", query={"bogus": ["nope"]})
    both.ask("GET", TASKS_OF_WEB, tasks="")
    both.ask("GET", "/tasks/{tasks[0][ID]}")
    both.ask("GET", "/tasks/nope")
    for name, value in (
        *(("_up-to-date", "true"), ("desired-state", "shutdown"), ("desired-state", "nope")),
        *(("service", "nope"), ("node", "nope"), ("bogus", "nope")),
    ):
        both.ask("GET", "/tasks", query={name: [value]})


def test_updates(both: Both) -> None:
    both.ask("POST", "/services/create", service())
    both.ask("GET", "/services/web", version="Version.Index", spec="Spec")
    update = "/services/web/update?version={version}"

    def scaled(kept: Body) -> Body:
        return {**kept["spec"], "Mode": {"Replicated": {"Replicas": 2}}}

    both.ask("POST", update, scaled)
    # The version is now outdated.
    both.ask("POST", update, scaled)
    both.until_tasks("running", 2)
    both.ask("GET", "/services/web", version="Version.Index")
    both.ask("POST", f"{update}&rollback=previous", lambda kept: kept["spec"])
    both.until("/services/web", lambda response: "completed" in response["UpdateStatus"]["State"])
    both.ask("GET", "/services/web", version="Version.Index")
    both.ask("POST", "/services/web/update", lambda kept: kept["spec"])
    both.ask("POST", "/services/nope/update?version=1", service("nope"))
    both.ask("DELETE", "/services/web")
    both.ask("DELETE", "/services/web")


@pytest.mark.parametrize("client", SERVICES)
def test_services_of_each_client(both: Both, client: str) -> None:
    """A service reads back as it was written, and its spec can be submitted again."""
    both.ask("POST", "/networks/create", {"Name": "back", "Driver": "overlay"}, back="Id")
    both.ask("POST", "/secrets/create", {"Name": "key", "Data": "aGk="}, key="ID")
    both.ask("POST", "/configs/create", {"Name": "conf", "Data": "aGk="}, conf="ID")
    both.ask("POST", "/services/create", SERVICES[client])
    both.until_tasks("running", 1)
    both.ask("GET", "/services/web", version="Version.Index", spec="Spec")
    both.ask("GET", "/services/web?insertDefaults=true")
    both.ask("GET", TASKS_OF_WEB)
    both.ask("POST", "/services/web/update?version={version}", lambda kept: kept["spec"])
    both.ask("GET", "/services/web")
    if client == "many options":
        for path in ("/secrets/key", "/configs/conf"):
            both.ask("DELETE", path)


@pytest.mark.parametrize(
    ("mode", "state"),
    [
        ({"Global": {}}, "running"),
        ({"ReplicatedJob": {"MaxConcurrent": 2, "TotalCompletions": 2}}, "complete"),
        ({"ReplicatedJob": {}}, "complete"),
        ({"GlobalJob": {}}, "complete"),
    ],
)
def test_modes(both: Both, mode: Body, state: str) -> None:
    container = {"Image": BUSYBOX, "Args": ["sleep", "10000"] if state == "running" else ["true"]}
    task = {"ContainerSpec": container, "RestartPolicy": {"Condition": "none"}}
    both.ask("POST", "/services/create", service(task=task, Mode=mode))
    both.until_tasks(state, 2 if "TotalCompletions" in str(mode) else 1)
    both.ask("GET", "/services/web")
    both.ask("GET", "/services?status=true")
    both.ask("GET", TASKS_OF_WEB)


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
def test_invalid_services(both: Both, more: dict[str, Any]) -> None:
    both.ask("POST", "/services/create", service(**more))


@pytest.mark.parametrize("target", ["host", "{host}", "bridge"])
def test_node_local_networks(both: Both, target: str) -> None:
    """Compare `docker service create --network host`, and its use as an external network."""
    both.ask("GET", "/networks/host?scope=swarm", host="Id")

    def body(kept: Body) -> Body:
        return service(task={"Networks": [{"Target": target.format_map(kept)}]})

    both.ask("POST", "/services/create", body)
    both.until_tasks("running", 1)
    both.ask("GET", "/services/web")
    both.ask("GET", TASKS_OF_WEB)


def test_containers(both: Both) -> None:
    both.ask("POST", "/services/create", service())
    both.until_tasks("running", 1)
    query = {"label": ["com.docker.swarm.service.name=web"]}
    both.ask("GET", "/containers/json", query=query, containers="")
    both.ask("GET", "/containers/json?all=1&limit=5")
    for action in ("json", "logs?stdout=1", "top", "stats?stream=false"):
        both.ask("GET", f"/containers/{{containers[0][Id]}}/{action}")
    both.ask("GET", "/containers/nope/json")
    both.ask("GET", f"/images/{BUSYBOX}/json")
    both.ask("GET", "/images/nope/json")
    both.ask("GET", "/images/json")
    both.ask("GET", "/services/web/logs?stdout=1&stderr=1")
    both.ask("GET", "/services/web/logs")
