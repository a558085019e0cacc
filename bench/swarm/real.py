"""Real nodes among the simulated workers, which serve HTTP requests throughout a run.

Each node is an agent with the process engine and a netproxy with the relay data plane. As a
command, this module sends requests to the given addresses until standard input is closed.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import json
import math
import os
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from bench.machine import ROOT
from bench.report import Row, at_most
from bench.swarm.processes import POLL_S, pinned, start
from bench.swarm.workload import (
    FIRST_PORT,
    REAL_LABEL,
    describe_service,
    read_stack,
    wait_for_stacks,
)
from skep.client.cluster import Cluster
from skep.discovery.local import core
from skep.domain.identity import Role
from tests.support.load import Load
from tests.support.managers import STOP_S, Managers

NODES, REPLICAS = 2, 3
PORT = FIRST_PORT - 1
REQUESTS_PER_S = 25.0
# The loopback block from which `Managers` allocates task addresses.
BLOCK = 200
PLAN = core.LocalCluster(
    name="swarm",
    cluster_id="c1",
    block=BLOCK,
    nodes=tuple(
        core.LocalNode(name=f"r{n}", role=core.Role.WORKER, number=n, node_id=f"r{n}")
        for n in range(1, NODES + 1)
    ),
)


@dataclass
class RealService:
    """A web server on the real nodes, and the client that sends requests to it."""

    cluster: Cluster
    release: int = 0
    client: subprocess.Popen[str] | None = None

    async def deploy(self) -> None:
        """Deploy the next release, one replica at a time, and wait for it."""
        self.release += 1
        web = describe_service(REPLICAS, self.release, parallelism=1)
        server, address = ["python3", "-S", str(ROOT / "examples/web.py")], "{{.Task.Address}}:8080"
        web |= {"command": [*server, address], "ports": [f"{PORT}:8080"]}
        web["healthcheck"] |= {"test": ["CMD", *server, "--probe", address], "interval": "10s"}
        web["deploy"]["placement"] = {"constraints": [f"node.labels.{REAL_LABEL}==true"]}
        spec = read_stack("real", {"web": web})
        await self.cluster.stacks.deploy(spec)
        await wait_for_stacks(self.cluster, [spec])

    def finish(self) -> Row:
        """Stop the client, and return its result."""
        assert self.client is not None
        report = json.loads(self.client.communicate()[0])
        row = at_most("real nodes: failed requests", "", report["failures"], 0)
        return replace(row, note=report["summary"])


@contextlib.asynccontextmanager
async def serving(
    directory: Path, managers: Managers, cluster: Cluster
) -> AsyncIterator[RealService]:
    """Start the real nodes, their service and its client."""
    with _run_nodes(directory, managers):
        names = {node.name for node in PLAN.nodes}
        while names - {node.name for node in await cluster.nodes.list() if node.is_responsive}:  # noqa: ASYNC110 - polls another process
            await asyncio.sleep(POLL_S)
        for name in names:
            await cluster.nodes.update(name, labels_set={REAL_LABEL: "true"})
        service = RealService(cluster)
        await service.deploy()
        addresses = (f"{PLAN.host(node)}:{PORT}" for node in PLAN.nodes)
        with start("bench.swarm.real", *addresses) as service.client:
            try:
                yield service
            finally:
                service.client.kill()


@contextlib.contextmanager
def _run_nodes(directory: Path, managers: Managers) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        # Concurrent smoke tests would use the same addresses.
        path = Path(tempfile.gettempdir(), f"skep-swarm-{os.getuid()}.lock")
        fcntl.flock(stack.enter_context(path.open("w")), fcntl.LOCK_EX)
        managers.identities.directory = directory / "identities"
        identities = {n: managers.identities.make(Role.WORKER, n.name) for n in PLAN.nodes}
        for process in reversed(core.processes(PLAN)):
            home = directory / "nodes" / process.node.name
            home.mkdir(parents=True, exist_ok=True)
            config = core.config_of(PLAN, process, str(home))
            config |= {"managers": [*managers.addresses], "identity": str(identities[process.node])}
            file = home / f"{process.name}.json"
            file.write_text(json.dumps(config))
            command = (*pinned(1), sys.executable, *core.arguments_of(process, config, str(file)))
            # Tasks outlive their agent, and the DNS server outlives its netproxy.
            cleanup = (*command, "--clean")
            if process.kind is core.Kind.AGENT:
                keys = ("tasks_dir", "node_id", "cluster_id", "data_dir")
                cleanup = (sys.executable, "-m", "skep.worker.purge", *(config[k] for k in keys))
            stack.callback(subprocess.run, cleanup, check=True, capture_output=True)
            log = stack.enter_context(file.with_suffix(".log").open("wb"))
            daemon = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
            stack.callback(daemon.wait, STOP_S)
            stack.callback(daemon.terminate)
        yield


async def _send_requests(addresses: list[str]) -> None:
    async with Load(addresses, per_s=REQUESTS_PER_S, limit_s=math.inf) as load:
        await asyncio.to_thread(sys.stdin.read)
    report = load.report
    summary = f"{report.total} requests to {len(report.versions())} releases"
    if report.failures:
        print(report, file=sys.stderr)
    print(json.dumps({"failures": len(report.failures), "summary": summary}))


if __name__ == "__main__":
    asyncio.run(_send_requests(sys.argv[1:]))
