"""The Skep side: a local cluster of three managers and three workers, with one dockerd per worker.

Skep's managers are separate processes and run no tasks, whereas Swarm's managers are part of
dockerd.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from bench.containers.daemons import Daemon, DaemonConfig, daemons, engine_processes, load_images
from bench.containers.docker import Docker
from bench.containers.side import (
    COMMAND,
    IMAGE,
    PARALLELISM,
    RELEASES,
    Net,
    Order,
    ServiceRequest,
    Side,
    TaskInfo,
    image,
    until,
)
from skep.client import sync
from skep.domain.base import replace
from skep.domain.messages.control import ResolveImage
from skep.domain.rows.nodes import NodeState
from skep.domain.rows.states import TaskState
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.service import (
    EndpointMode,
    NetworkSpec,
    NetworkUse,
    RestartPolicy,
    RunSpec,
    ServiceSpec,
    TaskSpec,
    UpdateOrder,
    UpdatePolicy,
)
from skep.worker.engine.docker.adapters import setup
from tests.support import netns
from tests.support.local_cluster import LocalCluster, local_cluster

NETWORK = "over"
WORKERS = ("w1", "w2", "w3")
ORDERS = {Order.STOP_FIRST: UpdateOrder.STOP_FIRST, Order.START_FIRST: UpdateOrder.START_FIRST}
# Containers use Skep's networks, so Docker's networking is disabled.
FLAGS = ("--iptables=false", "--ip6tables=false", "--bridge=none")


class Skep:
    """The `Side` implementation for Skep."""

    name = "Skep"

    def __init__(self, cluster: LocalCluster, sdk: sync.Cluster, daemons: Sequence[Daemon]) -> None:
        self.engines: tuple[Docker, ...] = tuple(daemon.docker for daemon in daemons)
        self.directories = (cluster.home, *(daemon.config.directory for daemon in daemons))
        self._cluster = cluster
        self._sdk = sdk
        self._daemons = tuple(daemons)
        # A task's release can only be derived from its revision.
        self._releases: dict[tuple[str, int], str] = {}
        self._sdk.networks.create(NetworkSpec(name=NETWORK))

    def daemon_pids(self) -> Mapping[str, Sequence[int]]:
        """See `Side`."""
        pids: dict[str, list[int]] = engine_processes(self._daemons)
        for row in self._cluster.processes():
            kind = str(row["name"]).partition(".")[2] or "manager"
            pids.setdefault(kind, []).append(int(row["pid"]))
        return pids

    def create(self, request: ServiceRequest) -> None:
        """See `Side`."""
        is_overlay = request.net is Net.OVERLAY
        run = RunSpec(
            image=image(RELEASES[0]),
            command=COMMAND,
            container=ContainerSpec(network_mode="" if is_overlay else "host"),
        )
        task = TaskSpec(
            run=run,
            engine="docker",
            restart=RestartPolicy(delay_ns=0),
            networks=(NetworkUse(network=NETWORK),) if is_overlay else (),
        )
        spec = ServiceSpec(
            name=request.name,
            task=task,
            replicas=request.replicas,
            # Match Swarm, which continues an update without monitoring the first tasks.
            update=UpdatePolicy(parallelism=PARALLELISM, order=ORDERS[request.order], monitor_ns=0),
            endpoint_mode=EndpointMode.DNSRR if is_overlay else EndpointMode.VIP,
        )
        # Swarm does not query a registry here either.
        service = self._sdk.services.create(spec, resolve_image=ResolveImage.NEVER)
        self._releases[service.id, service.revision] = RELEASES[0]

    def update(self, name: str) -> None:
        """See `Side`."""
        service = self._sdk.services.change(name, _next_release, resolve_image=ResolveImage.NEVER)
        self._releases[service.id, service.revision] = RELEASES[1]

    def remove(self, name: str) -> None:
        """See `Side`."""
        self._sdk.services.remove(name)

    def tasks(self, name: str) -> list[TaskInfo]:
        """See `Side`."""
        return [
            TaskInfo(
                task.id,
                self._releases[task.service_id, task.revision],
                task.status.state is TaskState.RUNNING,
            )
            for task in self._sdk.tasks.list(service=name)
        ]


def _next_release(spec: ServiceSpec) -> ServiceSpec:
    run = replace(spec.task.run, image=image(RELEASES[1]))
    return replace(spec, task=replace(spec.task, run=run))


@contextlib.contextmanager
def skep(directory: Path, nodes: int) -> Iterator[Side]:
    """Start a cluster with `nodes` managers and the same number of workers that run containers."""
    runtime, settings = directory / "runtime", directory / "daemon.json"
    setup.install(runtime)
    setup.configure(settings, runtime / setup.PROGRAM)
    flags = (*FLAGS, f"--config-file={settings}")
    with contextlib.ExitStack() as stack:
        lab = stack.enter_context(netns.lab(nodes))
        configs = [
            # The daemons must see the network namespaces that netproxy mounts.
            DaemonConfig(worker, directory / worker, lab.path(node), flags, private_mounts=False)
            for worker, node in zip(WORKERS[:nodes], lab.nodes, strict=True)
        ]
        running = stack.enter_context(daemons(configs))
        load_images(running, IMAGE, RELEASES)
        yield stack.enter_context(_cluster(directory / "home", running))


@contextlib.contextmanager
def _cluster(home: Path, dockerds: Sequence[Daemon]) -> Iterator[Skep]:
    flags = ("--managers", str(len(dockerds)), "--workers", str(len(dockerds)), "--plane", "kernel")
    with local_cluster(home, *flags, stack=None) as cluster:
        for daemon in dockerds:
            _use_daemon(cluster, daemon)
        rows = cluster.processes()
        managers = [str(row["address"]) for row in rows if "." not in str(row["name"])]
        with sync.connect(managers, identity=cluster.identity) as sdk:

            def all_ready() -> bool:
                nodes = [node for node in sdk.nodes.list() if node.name in WORKERS]
                return len(nodes) == len(dockerds) and all(
                    node.state is NodeState.READY and "docker" in node.description.engines
                    for node in nodes
                )

            until(all_ready, "all nodes are ready")
            yield Skep(cluster, sdk, dockerds)


def _use_daemon(cluster: LocalCluster, daemon: Daemon) -> None:
    """Point a worker's agent at a dedicated daemon. By default, a local cluster shares one."""
    agent = f"{daemon.config.name}.agent"
    (path,) = cluster.home.glob(f"*/nodes/{daemon.config.name}/agent.json")
    config = json.loads(path.read_text()) | {"docker": f"unix://{daemon.config.socket}"}
    cluster.kill(agent)
    path.write_text(json.dumps(config))
    cluster.start(agent)
