"""A cluster for tests of networks: its services consist of peers (`netpeer.py`), which execute
commands."""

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
)
from skep.domain.spec.storage import Mount, MountKind
from skep.explain import diagnosis
from skep.netproxy.kernel.vips.adapters import bpf_vips, nft_vips
from tests.support import netns, netpeer
from tests.support.dockerd import Dockerd, dockerd
from tests.support.dockerd import why_not as no_dockerd
from tests.support.local_cluster import LocalCluster, eventually, local_cluster
from tests.support.pythonimage import PYTHON, make_python_image

PEER = Path(netpeer.__file__)
# The port of peers, in every task.
TARGET = 7000
CONVERGED_S = 60.0
SETTLED_S = 20.0
# The nftables table that separates nodes.
CUT = "skt-cut"
PLANES = {
    "relay": (),
    "kernel": ("--plane", "kernel", "--vip", "bpf", "--ports", "bpf"),
    "kernel-nft": ("--plane", "kernel", "--vip", "nft", "--ports", "nft"),
    # The kernel plane with containers, with both kinds of virtual addresses.
    "containers": ("--plane", "kernel", "--vip", "bpf", "--engine", "docker"),
    "containers-nft": ("--plane", "kernel", "--vip", "nft", "--ports", "nft", "--engine", "docker"),
}
# Whether to run slow tests that rarely fail.
IS_LONG = bool(os.environ.get("SKEP_NET_LONG"))
# The planes of the clusters that all tests of networks share. The kernel plane treats processes and
# containers alike.
SHARED_PLANES = ("relay", "containers", *(("kernel",) if IS_LONG else ()))
# The variables that the process engine sets for tasks; for containers, the spec sets them.
IDENTITY = {
    "SKEP_SERVICE_NAME": "{{.Service.Name}}",
    "SKEP_TASK_ADDRESS": "{{.Task.Address}}",
    "SKEP_TASK_SLOT": "{{.Task.Slot}}",
    "SKEP_NODE_NAME": "{{.Node.Hostname}}",
}


class Refused(OSError):
    """A task could not execute a command; the message is the task's."""


class Net:
    """Assigns unique names and ports, so that tests don't collide."""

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
        # The address of this machine for tasks of nodes with their own namespaces.
        self.own_address = self._own_address()
        self.idle: Idle | None = None
        self._ready = ready
        self._started: set[str] = set()
        self._ports = itertools.count(8100)
        self._numbers = itertools.count(1)

    # ------------------------------------------------------------------------------ making

    def name(self, stem: str) -> str:
        """An unused name."""
        return f"{stem}{next(self._numbers)}"

    def port(self) -> int:
        """An unused port."""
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
        """A service of peers. Its port is exposed on its networks."""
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
        exposed = tuple(ExposedPort(target=TARGET, protocol=each) for each in Protocol)
        return ServiceSpec(
            name=self.name(stem),
            replicas=replicas,
            ports=tuple(publish),
            exposed=exposed if uses else (),
            task=TaskSpec(
                run=run,
                engine="process" if self.docker is None else "docker",
                networks=uses,
                placement=Placement(constraints=constraints),
                restart=RestartPolicy(delay_ns=0),
            ),
        )

    def _in_container(self, run: RunSpec) -> RunSpec:
        """The same in a container, with the program and the folder of ready files mounted."""
        program, ready = str(PEER.parent), str(self._ready)
        mounts = (
            Mount(kind=MountKind.BIND, source=program, target=program, is_read_only=True),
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
        """Create services, and wait until every node has applied them; returns their names."""
        made = [self.create(spec) for spec in specs]
        self.sdk.wait_converged([each.id for each in made], timeout_s=CONVERGED_S)
        self.settle()
        return [spec.name for spec in specs]

    def peers(self, stem: str, **fields: Any) -> str:
        """`start` of one `spec`."""
        (name,) = self.start(self.spec(stem, **fields))
        return name

    def peers_without(self, node: str, stem: str, **fields: Any) -> str:
        """`peers` on other nodes than this one, without waiting."""
        spec = self.spec(stem, **fields)
        placement = Placement(constraints=(f"node.hostname != {node}",))
        made = self.create(replace(spec, task=replace(spec.task, placement=placement)))
        self.sdk.wait_converged([made.id], timeout_s=CONVERGED_S)
        return spec.name

    def agent(self, *on: str | NetworkUse, node: str = "") -> Agent:
        """A task on these networks that executes commands."""
        (agent,) = self.agents(on, nodes=(node,))
        return agent

    def agents(self, *groups: Sequence[str | NetworkUse], nodes: Sequence[str]) -> list[Agent]:
        """One for each group of networks, or all in one group, each on a different node."""
        wanted = list(zip(groups * len(nodes) if len(groups) == 1 else groups, nodes, strict=True))
        ports = [self.port() for _ in wanted]
        specs = [
            self.spec("agent", on=on, node=node, publish=[ingress(port)])
            for (on, node), port in zip(wanted, ports, strict=True)
        ]
        names = self.start(*specs)
        at = self.addresses[self.workers[0]]
        return [Agent(name, at, port) for name, port in zip(names, ports, strict=True)]

    def scale(self, name: str, replicas: int, *, is_settled: bool = True) -> None:
        """Scale, and wait until every node has applied it."""
        service = self.sdk.services.scale(name, replicas)
        self.sdk.wait_converged({service.id: service.revision}, timeout_s=CONVERGED_S)
        if is_settled:
            self.settle()

    def remove(self, *names: str) -> None:
        """Remove services, and wait until nothing is left of them."""
        for name in names:
            self.sdk.services.remove(name)
        self.sdk.wait_removed(names, timeout_s=CONVERGED_S)
        self._started.difference_update(names)

    def forget(self) -> None:
        """Remove the services that were started, except kept ones, without waiting."""
        for name in sorted(self._started):
            with contextlib.suppress(NotFound):
                self.sdk.services.remove(name)
        self._started.clear()

    def keep(self, *names: str) -> None:
        """Exclude these services from `forget`."""
        self._started.difference_update(names)

    # ----------------------------------------------------------------------------- looking

    def settle(self, within_s: float = SETTLED_S) -> None:
        """Wait until every node has applied the managers' current state."""
        version = 0

        def are_there() -> bool:
            nonlocal version
            # Each node compares its kernel with what it should hold, which takes it a while.
            answer = self.sdk.networks.diagnose()
            version = version or answer.version
            return not answer.unresponsive and not diagnosis.is_behind(answer, version)

        eventually(are_there, within_s, "every node has the managers' word")

    def troubles(self) -> list[str]:
        """The problems that `skep network doctor` reports."""
        answer = self.sdk.networks.diagnose()
        names = {str(node.id): node.name for node in self.sdk.nodes.list()}
        found = diagnosis.build_report(answer, names, 0)
        return diagnosis.details(found)

    def nodes_of(self, name: str) -> set[str]:
        """The names of the nodes that a service's tasks are assigned to."""
        names = {node.id: node.name for node in self.sdk.nodes.list()}
        tasks = self.sdk.tasks.list(service=name)
        return {names[task.node_id] for task in tasks if task.is_wanted and task.node_id}

    def pids(self, name: str) -> dict[str, int]:
        """The processes of a service's wanted tasks, by task name."""
        tasks = self.sdk.tasks.list(service=name)
        return {task.name: int(task.status.pid or 0) for task in tasks if task.is_wanted}

    def on(self, node: str, *words: str) -> subprocess.CompletedProcess[str]:
        """Run a command on a node."""
        entering: tuple[str, ...] = ()
        if self.is_kernel:
            entering = ("nsenter", f"--net={self.namespace(node)}", "--")
        return subprocess.run(
            (*entering, *words), capture_output=True, text=True, timeout=30.0, check=False
        )

    def peer_on(self, node: str, call: str) -> Any:
        """The value of an expression with `netpeer`'s functions, evaluated in a process on a
        node."""
        program = f"import json; from netpeer import *; print(json.dumps({call}))"
        done = self.on(
            *(node, "env", f"PYTHONPATH={PEER.parent}", sys.executable, "-S", "-c", program)
        )
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    def processes_of(self, node: str) -> list[int]:
        """The pids of all processes of a node: its own, shims, and tasks."""
        mark = f"{self.cluster.home}/default/nodes/{node}/"
        found, parents = set(), {}
        for entry in Path("/proc").iterdir():
            if not entry.name.isdigit():
                continue
            with contextlib.suppress(OSError):
                parents[int(entry.name)] = int(
                    (entry / "stat").read_text().rpartition(")")[2].split()[1]
                )
                if mark.encode() in (entry / "cmdline").read_bytes():
                    found.add(int(entry.name))
        if self.docker is not None:
            found |= {pid for pid in self._containers_of(node) if pid}
        while more := {pid for pid, parent in parents.items() if parent in found} - found:
            found |= more
        return sorted(found)

    def _containers_of(self, node: str) -> list[int]:
        """The first processes of a node's containers."""
        assert self.docker is not None
        ids = {each.name: each.id for each in self.sdk.nodes.list(allow_stale=True)}
        return [
            int(self.docker.inspect(each["Id"])["State"]["Pid"])
            for each in self.docker.containers()
            if each["Labels"].get("io.skep.node") == ids[node]
        ]

    def set_lost_nodes(self, node: str) -> None:
        """Kill all processes of a node, as if its power was cut."""
        if self.is_kernel:
            self.plug(node, is_in=False)
        for pid in self.processes_of(node):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def plug(self, node: str, *, is_in: bool) -> None:
        """Disconnect or reconnect a node's link (kernel plane)."""
        self.change_port(node, "set", "up" if is_in else "down")

    def part(self, node: str, *others: str) -> None:
        """Drop all packets between a node and others until `heal` (kernel plane)."""
        addresses = ", ".join(self.addresses[other] for other in others)
        chains = (("in", "input", "saddr"), ("out", "output", "daddr"))
        rules = "".join(
            f"add chain ip {CUT} {name} {{ type filter hook {hook} priority -300; }}\n"
            f"add rule ip {CUT} {name} ip {which} {{ {addresses} }} drop\n"
            for name, hook, which in chains
        )
        rules = f"add table ip {CUT}\n{rules}"
        done = self.on(node, "nft", rules)
        assert done.returncode == 0, done.stderr

    def heal(self, node: str) -> None:
        """Undo `part`."""
        done = self.on(node, "nft", f"delete table ip {CUT}")
        assert done.returncode == 0, done.stderr

    def change_port(self, node: str, verb: str, *words: str) -> None:
        """`ip link VERB` for the port that the node's link is connected to (kernel plane)."""
        underlay, port = f"skep-{self.block}-underlay", f"skep{self.block}-{node}"
        command = ("ip", "-n", underlay, "link", verb, port, *words)
        subprocess.run(command, check=True, timeout=30.0)

    @property
    def block(self) -> str:
        """The second or third number of all its addresses."""
        return next(iter(self.addresses.values())).split(".")[2 if self.is_kernel else 1]

    def namespace(self, node: str) -> Path:
        """The file of a node's network namespace (kernel plane)."""
        return netns.FOLDER / f"skep-{self.block}-{node}"

    def _own_address(self) -> str:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.connect((self.addresses[self.workers[0]], 9))
            return str(probe.getsockname()[0])

    def close(self) -> None:
        """Close the connection to the managers."""
        self.sdk.close()


class Idle:
    """Idle connections between nodes: one through a node without the replica, and one by its
    virtual address."""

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
        """The duration of the silence."""
        return time.monotonic() - self._since

    def end(self) -> None:
        """Check that both still work."""
        assert netpeer.said(self._connection, "late") == "late"
        assert self._agent.do("say", key="idle", text="late") == "late"

    def close(self) -> None:
        """Close them."""
        self._connection.close()


class Agent:
    """A task that executes commands, each over a new connection."""

    def __init__(self, name: str, host: str, port: int) -> None:
        self.name = name
        self.host = host
        self.port = port

    def do(self, what: str, within_s: float = 60.0, **arguments: Any) -> Any:
        """Execute a command; see `netpeer.Orders`. Raises Refused."""
        connection, _ = netpeer.dial(self.host, self.port, timeout_s=within_s)
        with connection:
            connection.sendall(b"order\n")
            answer = json.loads(netpeer.said(connection, json.dumps({"do": what, **arguments})))
        if "error" in answer:
            raise Refused(answer["error"])
        return answer["ok"]

    def names(self, name: str) -> list[str]:
        """The addresses that a name resolves to, sorted."""
        return sorted(self.do("resolve", name=name)["addresses"])

    def is_unknown(self, name: str) -> bool:
        """Whether the name doesn't exist."""
        return bool(self.do("resolve", name=name)["rcode"] == 3)

    def greeted(self, host: str, count: int = 1, port: int = TARGET) -> list[str]:
        """The names of the servers that answer, one for each new connection."""
        return [words[0] for words in self.do("greet", host=host, port=port, count=count)]


def ingress(published: int, protocol: Protocol = Protocol.TCP, **fields: Any) -> Port:
    """A published port that leads to a peer."""
    return Port(target=TARGET, published=published, protocol=protocol, **fields)


def has_containers(plane: str) -> bool:
    """Whether tasks are containers there."""
    return plane.startswith("containers")


def why_not(plane: str) -> str:
    """Why this machine can't run this plane; "" if it can."""
    if plane == "relay":
        return ""
    if reason := netns.why_not():
        return reason
    if has_containers(plane) and (reason := no_dockerd()):
        return reason
    by_what = (nft_vips if plane.endswith("-nft") else bpf_vips).unsupported_reason()
    return f"no virtual addresses of this kind here: {by_what}" if by_what else ""


@contextlib.contextmanager
def net_cluster(plane: str, home: Path, *flags: str, prefix: tuple[str, ...] = ()) -> Iterator[Net]:
    """Three managers and three workers, unless the `flags` for `skep up` say otherwise."""
    ready = home / "ready"
    ready.mkdir()
    # Tasks of any user write there.
    ready.chmod(0o777)
    with contextlib.ExitStack() as stack:
        docker = None
        if has_containers(plane):
            # The default on most machines.
            docker = stack.enter_context(dockerd(cgroup_driver="systemd"))
            make_python_image(docker)
            flags = (*flags, "--docker-host", docker.url)
        cluster = stack.enter_context(
            local_cluster(home / "skep", *PLANES[plane], *flags, stack=None, prefix=prefix)
        )
        net = Net(plane, cluster, ready, docker)
        stack.callback(net.close)
        yield net
