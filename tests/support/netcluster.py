"""A cluster for network tests. Its services run peers (`netpeer.py`) that execute commands."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from skep.client import NotFound, sync
from skep.domain.base import SECOND_NS, pairs, replace
from skep.domain.rows.objects import Service
from skep.domain.spec.service import (
    ExposedPort,
    HealthCheck,
    NetworkSpec,
    NetworkUse,
    Placement,
    Port,
    Protocol,
    RestartPolicy,
    RunSpec,
    ServiceSpec,
    TaskSpec,
    UpdateOrder,
    UpdatePolicy,
)
from skep.domain.spec.storage import Mount, MountKind
from skep.explain import diagnosis
from skep.netproxy.kernel.vips.adapters import bpf_vips, nft_vips
from tests.support import netns, netpeer
from tests.support.dockerd import Dockerd, dockerd
from tests.support.dockerd import unavailable_reason as no_dockerd
from tests.support.local_cluster import LocalCluster, eventually, local_cluster
from tests.support.pythonimage import PYTHON, make_python_image
from tests.support.settings import IS_LONG

PEER = Path(netpeer.__file__)
# The port that the peer listens on in every task.
TARGET = 7000
CONVERGED_S = 60.0
SETTLED_S = 20.0
# The nftables table that partitions nodes.
CUT = "skt-cut"
PLANES = {
    "relay": (),
    "kernel": ("--plane", "kernel", "--vip", "bpf", "--ports", "bpf"),
    "kernel-nft": ("--plane", "kernel", "--vip", "nft", "--ports", "nft"),
    # The kernel data plane with containers, once for each virtual IP implementation.
    "containers": ("--plane", "kernel", "--vip", "bpf", "--engine", "docker"),
    "containers-nft": ("--plane", "kernel", "--vip", "nft", "--ports", "nft", "--engine", "docker"),
    # For groups. Without systemd, its cgroup driver cannot run a dependent's preflight container.
    "containers-cgroupfs": ("--plane", "kernel", "--vip", "bpf", "--engine", "docker"),
}
# The data planes of the clusters that all network tests share. The kernel data plane treats
# processes and containers the same way.
SHARED_PLANES = ("relay", "containers", *(("kernel",) if IS_LONG else ()))
# The variables that the process engine sets for tasks. For containers, the spec sets them.
IDENTITY = {
    "SKEP_SERVICE_NAME": "{{.Service.Name}}",
    "SKEP_TASK_ADDRESS": "{{.Task.Address}}",
    "SKEP_TASK_SLOT": "{{.Task.Slot}}",
    "SKEP_NODE_NAME": "{{.Node.Hostname}}",
}


class CommandFailed(OSError):
    """A task failed to execute a command. The message is the task's error."""


class Net:
    """A cluster for network tests. Allocates unique names and ports so that tests do not
    collide.
    """

    def __init__(
        self, plane: str, cluster: LocalCluster, ready: Path, docker: Dockerd | None = None
    ) -> None:
        self.plane = plane
        self.cluster = cluster
        self.docker = docker
        self.is_kernel = plane != "relay"
        self.addresses = {str(row["name"]): str(row["address"]) for row in cluster.nodes()}
        self.workers = tuple(sorted(name for name in self.addresses if name.startswith("w")))
        managers = [f"{at}:7410" for name, at in self.addresses.items() if name.startswith("m")]
        self.sdk = sync.connect(managers, identity=cluster.identity)
        # The host's address as seen from nodes that have their own network namespace.
        self.own_address = self._own_address()
        self.idle: IdleConnections | None = None
        self._ready = ready
        self._started: set[str] = set()
        self._ports = itertools.count(8100)
        self._numbers = itertools.count(1)

    # Creating services and networks

    def name(self, stem: str) -> str:
        """Return an unused name."""
        return f"{stem}{next(self._numbers)}"

    def port(self) -> int:
        """Return an unused port."""
        return next(self._ports)

    def network(self, stem: str = "net", **fields: Any) -> str:
        """Create a network and return its name."""
        return str(self.sdk.networks.create(NetworkSpec(name=self.name(stem), **fields)).name)

    def spec(
        self,
        stem: str,
        *,
        on: Sequence[str | NetworkUse] = (),
        replicas: int = 1,
        node: str = "",
        publish: Sequence[Port] = (),
        env: dict[str, str] | None = None,
    ) -> ServiceSpec:
        """Return a spec for a service of peers, with the peer port exposed on its networks."""
        ready = f"{self._ready}/{{{{.Task.ID}}}}"
        run = RunSpec(
            command=("python3", "-S", str(PEER), str(TARGET), ready),
            env=pairs(env or {}),
            stop_grace_ns=20 * SECOND_NS,
            health=HealthCheck(
                test=("CMD", "test", "-e", ready),
                start_period_ns=60 * SECOND_NS,
                start_interval_ns=SECOND_NS // 10,
                interval_ns=3600 * SECOND_NS,
            ),
        )
        if self.docker is not None:
            run = self._in_container(run)
        uses = tuple(NetworkUse(network=use) if isinstance(use, str) else use for use in on)
        constraints = (f"node.hostname == {node}",) if node else ()
        exposed = tuple(ExposedPort(target=TARGET, protocol=protocol) for protocol in Protocol)
        return ServiceSpec(
            name=self.name(stem),
            replicas=replicas,
            ports=tuple(publish),
            exposed=exposed if uses else (),
            # Containers share the directory of ready files, in which each has a separate file.
            update=UpdatePolicy(order=None if self.docker is None else UpdateOrder.START_FIRST),
            task=TaskSpec(
                run=run,
                engine="process" if self.docker is None else "docker",
                networks=uses,
                placement=Placement(constraints=constraints),
                restart=RestartPolicy(delay_ns=0),
            ),
        )

    def _in_container(self, run: RunSpec) -> RunSpec:
        """Adapt a run spec to a container, mounting the peer script and the ready files."""
        script_dir, ready = str(PEER.parent), str(self._ready)
        mounts = (
            Mount(kind=MountKind.BIND, source=script_dir, target=script_dir, is_read_only=True),
            # All nodes share this directory, so it must not pin tasks.
            Mount(kind=MountKind.BIND, source=ready, target=ready, is_movable=True),
        )
        env = pairs({**IDENTITY, **dict(run.env)})
        return replace(run, image=PYTHON, mounts=mounts, env=env)

    def create(self, spec: ServiceSpec) -> Service:
        """Create a service without waiting for it."""
        self._started.add(spec.name)
        return self.sdk.services.create(spec)

    def start(self, *specs: ServiceSpec) -> list[str]:
        """Create services, wait until every node has applied them, and return their names."""
        services = [self.create(spec) for spec in specs]
        self.sdk.wait_converged([service.id for service in services], timeout_s=CONVERGED_S)
        self.settle()
        return [spec.name for spec in specs]

    def peers(self, stem: str, **fields: Any) -> str:
        """Start one service of peers and return its name. `fields` are passed to `spec`."""
        (name,) = self.start(self.spec(stem, **fields))
        return name

    def peers_without(self, node: str, stem: str, **fields: Any) -> str:
        """Start a service of peers that avoids a node, without waiting for nodes to apply it."""
        spec = self.spec(stem, **fields)
        placement = Placement(constraints=(f"node.hostname != {node}",))
        service = self.create(replace(spec, task=replace(spec.task, placement=placement)))
        self.sdk.wait_converged([service.id], timeout_s=CONVERGED_S)
        return spec.name

    def agent(self, *on: str | NetworkUse, node: str = "") -> Agent:
        """Start a task on these networks that executes commands."""
        (agent,) = self.agents(on, nodes=(node,))
        return agent

    def agents(self, *groups: Sequence[str | NetworkUse], nodes: Sequence[str]) -> list[Agent]:
        """Start one agent per node, each on its own group of networks or all on the only group."""
        placements = list(
            zip(groups * len(nodes) if len(groups) == 1 else groups, nodes, strict=True)
        )
        ports = [self.port() for _ in placements]
        specs = [
            self.spec("agent", on=on, node=node, publish=[ingress(port)])
            for (on, node), port in zip(placements, ports, strict=True)
        ]
        names = self.start(*specs)
        host = self.addresses[self.workers[0]]
        return [Agent(name, host, port) for name, port in zip(names, ports, strict=True)]

    def scale(self, name: str, replicas: int, *, settle: bool = True) -> None:
        """Scale a service and, by default, wait until every node has applied the change."""
        service = self.sdk.services.scale(name, replicas)
        self.sdk.wait_converged({service.id: service.revision}, timeout_s=CONVERGED_S)
        if settle:
            self.settle()

    def remove(self, *names: str) -> None:
        """Remove services and wait until they are gone."""
        for name in names:
            self.sdk.services.remove(name)
        self.sdk.wait_removed(names, timeout_s=CONVERGED_S)
        self._started.difference_update(names)

    def clean_up(self) -> None:
        """Remove the started services, except those passed to `keep`, without waiting."""
        for name in sorted(self._started):
            with contextlib.suppress(NotFound):
                self.sdk.services.remove(name)
        self._started.clear()

    def keep(self, *names: str) -> None:
        """Exclude these services from `clean_up`."""
        self._started.difference_update(names)

    # Inspecting the cluster

    def settle(self, within_s: float = SETTLED_S) -> None:
        """Wait until every node has applied the managers' current state."""
        version = 0

        def is_applied() -> bool:
            nonlocal version
            # This is slow, because each node compares its kernel state with the desired state.
            response = self.sdk.networks.diagnose()
            version = version or response.version
            return not response.unresponsive and not diagnosis.is_behind(response, version)

        eventually(is_applied, within_s, "every node has applied the managers' state")

    def wait_for_recovery(self) -> None:
        """Wait until no node has an outage, because the scheduler avoids even a brief one."""
        eventually(
            lambda: not any(node.outages for node in self.sdk.nodes.list() if node.is_responsive),
            SETTLED_S,
            "the nodes have recovered from the previous test",
        )

    def problems(self) -> list[str]:
        """Return the problems that `skep network doctor` reports."""
        response = self.sdk.networks.diagnose()
        names = {str(node.id): node.name for node in self.sdk.nodes.list()}
        report = diagnosis.build_report(response, names, 0)
        return diagnosis.details(report)

    def nodes_of(self, name: str) -> set[str]:
        """Return the names of the nodes that a service's tasks are assigned to."""
        names = {node.id: node.name for node in self.sdk.nodes.list()}
        tasks = self.sdk.tasks.list(service=name)
        return {names[task.node_id] for task in tasks if task.is_wanted and task.node_id}

    def pids(self, name: str) -> dict[str, int]:
        """Return the PIDs of a service's desired tasks, by task name."""
        tasks = self.sdk.tasks.list(service=name)
        return {task.name: int(task.status.pid or 0) for task in tasks if task.is_wanted}

    def on(self, node: str, *words: str) -> subprocess.CompletedProcess[str]:
        """Run a command on a node."""
        prefix: tuple[str, ...] = ()
        if self.is_kernel:
            prefix = ("nsenter", f"--net={self.namespace(node)}", "--")
        return subprocess.run(
            (*prefix, *words), capture_output=True, text=True, timeout=30.0, check=False
        )

    def peer_on(self, node: str, call: str) -> Any:
        """Evaluate an expression that uses `netpeer` functions in a process on a node."""
        script = f"import json; from netpeer import *; print(json.dumps({call}))"
        result = self.on(
            *(node, "env", f"PYTHONPATH={PEER.parent}", sys.executable, "-S", "-c", script)
        )
        assert result.returncode == 0, result.stderr
        return json.loads(result.stdout)

    def processes_of(self, node: str) -> list[int]:
        """Return the PIDs of all of a node's processes: daemons, shims and tasks."""
        marker = f"{self.cluster.home}/default/nodes/{node}/"
        pids, parents = set(), {}
        for entry in Path("/proc").iterdir():
            if not entry.name.isdigit():
                continue
            with contextlib.suppress(OSError):
                parents[int(entry.name)] = int(
                    (entry / "stat").read_text().rpartition(")")[2].split()[1]
                )
                if marker.encode() in (entry / "cmdline").read_bytes():
                    pids.add(int(entry.name))
        if self.docker is not None:
            pids |= {pid for pid in self._containers_of(node) if pid}
        while more := {pid for pid, parent in parents.items() if parent in pids} - pids:
            pids |= more
        return sorted(pids)

    def _containers_of(self, node: str) -> list[int]:
        """Return the PIDs of the main processes of a node's containers."""
        assert self.docker is not None
        ids = {item.name: item.id for item in self.sdk.nodes.list(allow_stale=True)}
        return [
            int(self.docker.inspect(item["Id"])["State"]["Pid"])
            for item in self.docker.containers()
            if item["Labels"].get("io.skep.node") == ids[node]
        ]

    def power_off(self, node: str) -> None:
        """Kill all processes of a node, as in a power failure."""
        if self.is_kernel:
            self.plug(node, connected=False)
        for pid in self.processes_of(node):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def plug(self, node: str, *, connected: bool) -> None:
        """Connect or disconnect a node's link. Kernel data plane only."""
        self.change_port(node, "set", "up" if connected else "down")

    def partition(self, node: str, *peers: str) -> None:
        """Drop all packets between a node and `peers` until `heal`. Kernel data plane only."""
        addresses = ", ".join(self.addresses[peer] for peer in peers)
        chains = (("in", "input", "saddr"), ("out", "output", "daddr"))
        rules = "".join(
            f"add chain ip {CUT} {name} {{ type filter hook {hook} priority -300; }}\n"
            f"add rule ip {CUT} {name} ip {match} {{ {addresses} }} drop\n"
            for name, hook, match in chains
        )
        rules = f"add table ip {CUT}\n{rules}"
        result = self.on(node, "nft", rules)
        assert result.returncode == 0, result.stderr

    def heal(self, node: str) -> None:
        """Undo `partition`."""
        result = self.on(node, "nft", f"delete table ip {CUT}")
        assert result.returncode == 0, result.stderr

    def change_port(self, node: str, verb: str, *words: str) -> None:
        """Run `ip link VERB` on the bridge port of a node's link. Kernel data plane only."""
        underlay, port = f"skep-{self.block}-underlay", f"skep{self.block}-{node}"
        command = ("ip", "-n", underlay, "link", verb, port, *words)
        subprocess.run(command, check=True, timeout=30.0)

    @property
    def block(self) -> str:
        """The octet, second or third, that identifies this cluster in all of its addresses."""
        return next(iter(self.addresses.values())).split(".")[2 if self.is_kernel else 1]

    def namespace(self, node: str) -> Path:
        """Return the path of a node's network namespace. Kernel data plane only."""
        return netns.NETNS_DIR / f"skep-{self.block}-{node}"

    def _own_address(self) -> str:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.connect((self.addresses[self.workers[0]], 9))
            return str(probe.getsockname()[0])

    def close(self) -> None:
        """Close the connection to the managers."""
        self.sdk.close()


class IdleConnections:
    """Two idle cross-node connections: one through the routing mesh and one through a virtual
    IP.
    """

    def __init__(self, net: Net) -> None:
        port, front = net.port(), net.network("idle")
        echo = net.spec("idle", on=[front], node="w1", publish=[ingress(port)])
        net.start(echo)
        self._agent = net.agent(front, node="w3")
        self._agent.do("hold", host=echo.name, port=TARGET, key="idle")
        self._connection, _ = netpeer.dial(net.addresses["w3"], port)
        self._connection.sendall(b"echo\n")
        self._since = time.monotonic()
        net.keep(echo.name, self._agent.name)

    @property
    def age_s(self) -> float:
        """How long the connections have been idle."""
        return time.monotonic() - self._since

    def check(self) -> None:
        """Assert that both connections still work."""
        assert netpeer.said(self._connection, "late") == "late"
        assert self._agent.do("say", key="idle", text="late") == "late"

    def close(self) -> None:
        """Close the routing mesh connection."""
        self._connection.close()


class Agent:
    """A client for a task that executes commands. Each command uses a new connection."""

    def __init__(self, name: str, host: str, port: int) -> None:
        self.name = name
        self.host = host
        self.port = port

    def do(self, what: str, within_s: float = 60.0, **arguments: Any) -> Any:
        """Execute a command from `netpeer.Commands`. Raises CommandFailed."""
        connection, _ = netpeer.dial(self.host, self.port, timeout_s=within_s)
        with connection:
            connection.sendall(b"order\n")
            response = json.loads(netpeer.said(connection, json.dumps({"do": what, **arguments})))
        if "error" in response:
            raise CommandFailed(response["error"])
        return response["ok"]

    def names(self, name: str) -> list[str]:
        """Return the sorted addresses that a name resolves to."""
        return sorted(self.do("resolve", name=name)["addresses"])

    def is_unknown(self, name: str) -> bool:
        """Return whether resolving the name gives NXDOMAIN."""
        return bool(self.do("resolve", name=name)["rcode"] == 3)

    def greeted(self, host: str, count: int = 1, port: int = TARGET) -> list[str]:
        """Open `count` connections and return the name of the server that handled each."""
        return [words[0] for words in self.do("greet", host=host, port=port, count=count)]


def ingress(published: int, protocol: Protocol = Protocol.TCP, **fields: Any) -> Port:
    """Return a published port that targets the peer port."""
    return Port(target=TARGET, published=published, protocol=protocol, **fields)


def has_containers(plane: str) -> bool:
    """Return whether tasks run in containers on this data plane."""
    return plane.startswith("containers")


def unavailable_reason(plane: str) -> str:
    """Return the reason why this host cannot run the data plane, or "" if it can."""
    if plane == "relay":
        return ""
    if reason := netns.unavailable_reason():
        return reason
    if has_containers(plane) and (reason := no_dockerd()):
        return reason
    unsupported = (nft_vips if plane.endswith("-nft") else bpf_vips).unsupported_reason()
    return f"this virtual IP mode is not supported here: {unsupported}" if unsupported else ""


@contextlib.contextmanager
def net_cluster(plane: str, home: Path, *flags: str, prefix: tuple[str, ...] = ()) -> Iterator[Net]:
    """Run three managers and three workers, unless `skep local up` flags override that."""
    ready = home / "ready"
    ready.mkdir()
    # Tasks write here, and may run as any user.
    ready.chmod(0o777)
    with contextlib.ExitStack() as stack:
        docker = None
        if has_containers(plane):
            # systemd is the default on most machines.
            driver = "cgroupfs" if plane.endswith("-cgroupfs") else "systemd"
            docker = stack.enter_context(dockerd(cgroup_driver=driver))
            make_python_image(docker)
            flags = (*flags, "--docker-host", docker.url)
        cluster = stack.enter_context(
            local_cluster(home / "skep", *PLANES[plane], *flags, stack=None, prefix=prefix)
        )
        net = Net(plane, cluster, ready, docker)
        stack.callback(net.close)
        yield net
