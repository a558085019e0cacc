"""The stacks that run on the simulated workers.

Each stack has a private network, a web tier, an API tier and a database with a volume. The web
tiers alternately publish a port and have a route. All services have health checks.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from bench.swarm.processes import PHASE_LIMIT_S, Size, Swarm
from skep import stackfile
from skep.client.cluster import Cluster
from skep.client.router_spec import Router, router_spec
from skep.domain.ingress import NODE_LABEL
from skep.domain.spec.service import PROCESS, StackSpec

TIERS = ("web", "api", "db")
WEB_SHARE = 1 / 3
ROUTERS = 10
# Below the range of ephemeral ports, because the real nodes listen on these ports.
FIRST_PORT = 20_000
REAL_LABEL = "real"
# A first deploy queries every node for its volumes, which must respond within seconds.
DEPLOYING_AT_ONCE = 2


@dataclass(frozen=True)
class Workload:
    """The stacks of a run, numbered from 0."""

    size: Size

    @property
    def stacks(self) -> int:
        """The number of stacks."""
        return max(1, self.size.services // len(TIERS))

    @property
    def replicas(self) -> dict[str, int]:
        """The number of replicas of each tier."""
        tasks = self.size.tasks // self.stacks
        web = max(1, round(WEB_SHARE * tasks))
        return {"web": web, "api": max(1, tasks - web - 1), "db": 1}

    @property
    def routers(self) -> int:
        """The number of nodes that run the ingress router."""
        return min(ROUTERS, self.size.workers - self.size.lost)

    @property
    def tasks(self) -> int:
        """The number of tasks in all stacks."""
        return self.stacks * sum(self.replicas.values())

    async def start_routers(self, swarm: Swarm, cluster: Cluster) -> None:
        """Run the router on the last workers, which never fail."""
        for name in swarm.names[-self.routers :]:
            await cluster.nodes.update(name, labels_set={NODE_LABEL: "true"})
        router = Router(PROCESS, "traefik", constraints=(f"node.labels.{NODE_LABEL}==true",))
        await cluster.services.create(router_spec(router, shares_machine=False))
        for number in range(1, self.stacks, 2):
            swarm.send_command(f"route s{number}_web {_host_of(number)}")

    def read_stacks(self, count: int, release: int) -> list[StackSpec]:
        """Return the first `count` stacks. A release changes their web tiers."""
        return [self._read_stack(number, release) for number in range(count)]

    def _read_stack(self, number: int, release: int) -> StackSpec:
        web = describe_service(self.replicas["web"], release)
        api = describe_service(self.replicas["api"], 0)
        if number % 2:
            web["deploy"]["labels"] = {
                "traefik.enable": "true",
                f"traefik.http.routers.s{number}.rule": f"Host(`{_host_of(number)}`)",
                f"traefik.http.services.s{number}.loadbalancer.server.port": "80",
            }
        else:
            web["ports"] = [f"{FIRST_PORT + number}:80"]
        database = describe_service(1, 0)
        database["volumes"] = ["data:/srv/data"]
        del database["deploy"]["update_config"]
        return read_stack(f"s{number}", {"web": web, "api": api, "db": database}, ("data",))


def _host_of(number: int) -> str:
    return f"s{number}.example.com"


def describe_service(replicas: int, release: int, parallelism: int = 0) -> dict[str, Any]:
    """Return a stack file's entry for a service on simulated workers."""
    return {
        "command": ["serve", "{{.Task.Address}}"],
        "environment": {"VERSION": str(release)},
        "networks": ["private"],
        # Managers see only changes in health. Frequent checks would only load the workers' core.
        "healthcheck": {
            "test": ["CMD", "check"],
            "interval": "1h",
            "start_period": "1m",
            "start_interval": "100ms",
        },
        "deploy": {
            "replicas": replicas,
            "placement": {"constraints": [f"node.labels.{REAL_LABEL}!=true"]},
            "update_config": {"parallelism": parallelism, "order": "start-first", "monitor": "0s"},
        },
    }


def read_stack(name: str, services: dict[str, Any], volumes: Iterable[str] = ()) -> StackSpec:
    """Return the spec of a stack with a private network."""
    file = {
        "name": name,
        "x-engine": PROCESS,
        "services": services,
        "networks": {"private": {}},
        "volumes": {volume: {} for volume in volumes},
    }
    text = stackfile.StackText(name, json.dumps(file))
    return stackfile.read([text], stackfile.ReadOptions({})).spec


async def deploy_stacks(cluster: Cluster, specs: Iterable[StackSpec]) -> None:
    """Deploy stacks, without waiting for their rollouts."""
    slots = asyncio.Semaphore(DEPLOYING_AT_ONCE)

    async def deploy(spec: StackSpec) -> None:
        async with slots:
            await cluster.stacks.deploy(spec)

    await asyncio.gather(*map(deploy, specs))


async def wait_for_stacks(cluster: Cluster, specs: Iterable[StackSpec]) -> None:
    """Wait until the stacks' releases have succeeded."""
    for spec in specs:
        await cluster.stacks.wait(spec.name, timeout_s=PHASE_LIMIT_S)
