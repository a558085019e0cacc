"""The Docker Swarm side: three managers that also run tasks."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

from bench.containers.daemons import Daemon, engine_processes
from bench.containers.docker import Docker
from bench.containers.side import (
    COMMAND,
    PARALLELISM,
    RELEASES,
    Net,
    ServiceRequest,
    TaskInfo,
    image,
    until,
)

NETWORK = "over"
PORT = 2377


class Swarm:
    """The `Side` implementation for Docker Swarm. All requests go to the first manager."""

    def __init__(self, daemons: Sequence[Daemon]) -> None:
        self.engines: tuple[Docker, ...] = tuple(daemon.docker for daemon in daemons)
        self._daemons = tuple(daemons)
        self.directories = tuple(daemon.config.directory for daemon in daemons)
        self._manager = self.engines[0]
        self.name = f"Swarm {self._manager.get('/version')['Version']}"

    def bootstrap(self, addresses: Sequence[str]) -> None:
        """Initialize the swarm and join all nodes, given one address per daemon."""
        first, *others = (f"{address}:{PORT}" for address in addresses)
        listen = {"ListenAddr": first, "AdvertiseAddr": first}
        self._manager.post("/swarm/init", listen)
        token = self._manager.get("/swarm")["JoinTokens"]["Manager"]
        for docker, address in zip(self.engines[1:], others, strict=True):
            docker.post(
                "/swarm/join",
                {
                    "ListenAddr": address,
                    "AdvertiseAddr": address,
                    "RemoteAddrs": [first],
                    "JoinToken": token,
                },
            )
        until(self._all_ready, "all nodes are ready")
        self._manager.post("/networks/create", {"Name": NETWORK, "Driver": "overlay"})

    def daemon_pids(self) -> dict[str, list[int]]:
        """See `Side`."""
        return engine_processes(self._daemons)

    def create(self, request: ServiceRequest) -> None:
        """See `Side`."""
        policy = {"Parallelism": PARALLELISM, "Delay": 0, "Order": request.order.value}
        network = {Net.HOST: "host", Net.OVERLAY: NETWORK}[request.net]
        spec: dict[str, Any] = {
            "Name": request.name,
            "Mode": {"Replicated": {"Replicas": request.replicas}},
            "TaskTemplate": {
                "ContainerSpec": {"Image": image(RELEASES[0]), "Command": list(COMMAND)},
                "RestartPolicy": {"Condition": "any", "Delay": 0},
                "Networks": [{"Target": network}],
            },
            "UpdateConfig": policy,
        }
        if request.net is Net.OVERLAY:
            # Virtual IPs do not work on every kernel, and slow Swarm down slightly.
            spec["EndpointSpec"] = {"Mode": "dnsrr"}
        self._manager.post("/services/create", spec)

    def update(self, name: str) -> None:
        """See `Side`."""
        service = self._manager.get(f"/services/{name}")
        spec = service["Spec"]
        spec["TaskTemplate"]["ContainerSpec"]["Image"] = image(RELEASES[1])
        version = service["Version"]["Index"]
        self._manager.post(f"/services/{service['ID']}/update", spec, version=version)

    def remove(self, name: str) -> None:
        """See `Side`."""
        self._manager.request("DELETE", f"/services/{name}")

    def tasks(self, name: str) -> list[TaskInfo]:
        """See `Side`."""
        filters = json.dumps({"service": [name]})
        return [
            TaskInfo(
                task["ID"],
                task["Spec"]["ContainerSpec"]["Image"].rpartition(":")[2],
                task["Status"]["State"] == "running",
            )
            for task in self._manager.get("/tasks", filters=filters)
        ]

    def _all_ready(self) -> bool:
        nodes = self._manager.get("/nodes")
        return len(nodes) == len(self.engines) and all(
            node["Status"]["State"] == "ready"
            and node.get("ManagerStatus", {}).get("Reachability") == "reachable"
            for node in nodes
        )
