"""Compares the fields and filters of containers with those of a real engine."""

from __future__ import annotations

import json
from typing import Any

from tests.support.dockerd import BUSYBOX
from tests.swarm.bodies import SECOND_NS, service
from tests.swarm.comparison import ServerPair

CHECK = {
    "Test": ["CMD", "true"],
    "Interval": SECOND_NS,
    "Timeout": 20 * SECOND_NS,
    "Retries": 5,
    "StartPeriod": 600 * SECOND_NS,
    "StartInterval": SECOND_NS,
}
CONTAINER = {
    "Image": BUSYBOX,
    "Command": ["sh", "-c"],
    "Args": ["sleep 10000"],
    "StopSignal": "SIGKILL",
    "Env": ["A=1"],
    "Dir": "/tmp",
    "User": "nobody",
    "Hostname": "box",
    "Labels": {"tier": "front"},
    "Groups": ["100"],
    "ReadOnly": True,
    "Hosts": ["10.9.9.9 peer"],
    "DNSConfig": {"Nameservers": ["10.9.9.53"], "Search": ["example.test"]},
    "CapabilityDrop": ["CAP_NET_RAW"],
    "Sysctls": {"net.core.somaxconn": "512"},
    "Ulimits": [{"Name": "nofile", "Soft": 512, "Hard": 1024}],
    "Healthcheck": CHECK,
    "Mounts": [{"Type": "volume", "Source": "data", "Target": "/data"}],
}
PORT = {"Protocol": "tcp", "TargetPort": 80, "PublishedPort": 8086, "PublishMode": "host"}
FILTERS = {
    "ancestor": (BUSYBOX, "nosuch"),
    "exited": ("0", "3", "x"),
    "expose": ("80", "70-90/tcp", "80/udp", "8086"),
    "health": ("healthy", "starting", "unhealthy", "none", "x"),
    "is-task": ("true", "false", "x"),
    "isolation": ("default", "hyperv"),
    "label": ("tier", "tier=front", "tier=back"),
    "name": ("web", "^web", "^/web", "^eb", r"web\.1", "web|slow", r"w.*\.1\.", "web$"),
    "network": ("back", "nosuch"),
    "publish": ("8086", "80", "8000-9000", "8086/udp", "x:1"),
    "status": ("running", "exited", "created", "paused", "x"),
    "volume": ("data", "/data", "nosuch"),
}


def _create_services(both: ServerPair) -> None:
    """Create a healthy, a starting and an exited container, in that order."""
    both.request("POST", "/networks/create", {"Name": "back", "Driver": "overlay"})
    limits = {"NanoCPUs": SECOND_NS // 2, "MemoryBytes": 2**26, "Pids": 50}
    networks = [{"Target": "back"}]
    slow = {**CONTAINER, "Mounts": [], "Healthcheck": {**CHECK, "Test": ["CMD", "false"]}}
    failing = {"Image": BUSYBOX, "Command": ["sh", "-c", "exit 3"]}
    web = {"ContainerSpec": CONTAINER, "Resources": {"Limits": limits}, "Networks": networks}
    for body, status in (
        (service("web", web, EndpointSpec={"Ports": [PORT]}), "(healthy)"),
        (service("slow", {"ContainerSpec": slow, "Networks": networks}), "(health: starting)"),
        (
            service("once", {"ContainerSpec": failing, "RestartPolicy": {"Condition": "none"}}),
            "(3)",
        ),
    ):
        both.request("POST", "/services/create", body)

        def is_listed(containers: Any, status: str = status) -> bool:
            return any(status in container["Status"] for container in containers)

        both.wait_until("/containers/json?all=1", is_listed)


def _select(both: ServerPair, query: str) -> list[Any]:
    """Return each server's matching services, or True if it rejected the query."""
    responses = [side.request("GET", "/containers/json", query=query) for side in both.sides]
    return [
        response.status >= 400
        or [item["Labels"]["com.docker.swarm.service.name"] for item in response.body]
        for response in responses
    ]


def test_fields_and_filters(both: ServerPair) -> None:
    _create_services(both)
    for name in ("web", "slow", "once"):
        query = {
            "label": [f"com.docker.swarm.service.name={name}"],
            "status": ["running", "exited"],
        }
        both.request("GET", "/containers/json", query=query, containers="")
        both.request("GET", "/containers/{containers[0][Id]}/json")

    queries = [
        f"?all={include_stopped}&filters={json.dumps({name: {value: True}})}"
        for name, values in FILTERS.items()
        for value in values
        for include_stopped in (0, 1)
    ]
    results = {query: _select(both, query) for query in (*queries, "?limit=2", "?limit=-1")}
    assert {query: pair for query, pair in results.items() if pair[0] != pair[1]} == {}

    for side in both.sides:
        once, slow, web = side.request("GET", "/containers/json?all=1").body
        for name, expected in (("before", web), ("since", once)):
            position = f"?all=1&filters={json.dumps({name: {slow['Id']: True}})}"
            [listed] = side.request("GET", "/containers/json", query=position).body
            assert listed["Id"] == expected["Id"], side.server.name
