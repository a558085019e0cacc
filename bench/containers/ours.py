"""Skep's side: a local cluster of three managers and three workers, with a dockerd for each worker.

The managers are separate processes and run no tasks. Swarm's managers are part of its dockerd.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from bench.containers.daemons import Daemon, Place, daemons, engine_processes, give_images
from bench.containers.docker import Docker
from bench.containers.side import (
    COMMAND,
    IMAGE,
    PARALLELISM,
    RELEASES,
    Net,
    Order,
    Seen,
    Side,
    Wish,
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
# Containers are on Skep's networks, so these daemons need none.
FLAGS = ("--iptables=false", "--ip6tables=false", "--bridge=none")


class Skep:
    """`Side` for Skep."""

    name = "Skep"

    def __init__(self, cluster: LocalCluster, sdk: sync.Cluster, daemons: Sequence[Daemon]) -> None:
        self.engines: tuple[Docker, ...] = tuple(each.docker for each in daemons)
        self.directories_by_file = (cluster.home, *(each.place.folder for each in daemons))
        self._cluster = cluster
        self._sdk = sdk
        self._daemons = tuple(daemons)
        # Only the revision shows which release a task runs.
        self._releases: dict[tuple[str, int], str] = {}
        self._sdk.networks.create(NetworkSpec(name=NETWORK))

    def own_processes(self) -> Mapping[str, Sequence[int]]:
        """See `Side`."""
        found: dict[str, list[int]] = engine_processes(self._daemons)
        for row in self._cluster.processes():
            kind = str(row["name"]).partition(".")[2] or "manager"
            found.setdefault(kind, []).append(int(row["pid"]))
        return found

    def create(self, wish: Wish) -> None:
        """See `Side`."""
        is_over = wish.net is Net.OVERLAY
        run = RunSpec(
            image=image(RELEASES[0]),
            command=COMMAND,
            container=ContainerSpec(network_mode="" if is_over else "host"),
        )
        task = TaskSpec(
            run=run,
            engine="docker",
            restart=RestartPolicy(delay_ns=0),
            networks=(NetworkUse(network=NETWORK),) if is_over else (),
        )
        spec = ServiceSpec(
            name=wish.name,
            task=task,
            replicas=wish.replicas,
            # Swarm begins its next tasks without watching the first ones, so this does as well.
            update=UpdatePolicy(parallelism=PARALLELISM, order=ORDERS[wish.order], monitor_ns=0),
            endpoint_mode=EndpointMode.DNSRR if is_over else EndpointMode.VIP,
        )
        # The other side asks no registry either.
        made = self._sdk.services.create(spec, resolve_image=ResolveImage.NEVER)
        self._releases[made.id, made.revision] = RELEASES[0]

    def update(self, name: str) -> None:
        """See `Side`."""
        made = self._sdk.services.change(name, _next_release, resolve_image=ResolveImage.NEVER)
        self._releases[made.id, made.revision] = RELEASES[1]

    def remove(self, name: str) -> None:
        """See `Side`."""
        self._sdk.services.remove(name)

    def tasks(self, name: str) -> list[Seen]:
        """See `Side`."""
        return [
            Seen(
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
def skep(folder: Path, nodes: int) -> Iterator[Side]:
    """A cluster with so many managers, and as many workers that run containers."""
    runtime, settings = folder / "runtime", folder / "daemon.json"
    setup.install(runtime)
    setup.configure(settings, runtime / setup.PROGRAM)
    flags = (*FLAGS, f"--config-file={settings}")
    with contextlib.ExitStack() as stack:
        lab = stack.enter_context(netns.lab(nodes))
        places = [
            # The daemons must see the network namespaces that netproxies mount.
            Place(worker, folder / worker, lab.path(node), flags, is_apart=False)
            for worker, node in zip(WORKERS[:nodes], lab.nodes, strict=True)
        ]
        made = stack.enter_context(daemons(places))
        give_images(made, IMAGE, RELEASES)
        yield stack.enter_context(_cluster(folder / "home", made))


@contextlib.contextmanager
def _cluster(home: Path, made: Sequence[Daemon]) -> Iterator[Skep]:
    flags = ("--managers", str(len(made)), "--workers", str(len(made)), "--plane", "kernel")
    with local_cluster(home, *flags, stack=None) as cluster:
        for daemon in made:
            _turn_to(cluster, daemon)
        rows = cluster.processes()
        managers = [str(row["address"]) for row in rows if "." not in str(row["name"])]
        with sync.connect(managers, identity=cluster.identity) as sdk:

            def is_whole() -> bool:
                nodes = [node for node in sdk.nodes.list() if node.name in WORKERS]
                return len(nodes) == len(made) and all(
                    node.state is NodeState.READY and "docker" in node.description.engines
                    for node in nodes
                )

            until(is_whole, "all nodes are ready")
            yield Skep(cluster, sdk, made)


def _turn_to(cluster: LocalCluster, daemon: Daemon) -> None:
    """Configure a worker's agent to use its own daemon; local clusters share one."""
    agent = f"{daemon.place.name}.agent"
    (path,) = cluster.home.glob(f"*/nodes/{daemon.place.name}/agent.json")
    config = json.loads(path.read_text()) | {"docker": f"unix://{daemon.place.socket}"}
    cluster.kill(agent)
    path.write_text(json.dumps(config))
    cluster.start(agent)
