"""A cluster in which each node has an `Ingress`."""

from __future__ import annotations

from pathlib import Path

from pyroute2.netlink.nfnetlink.nfctsocket import NFCTSocket

from skep.netproxy.kernel.ingress.adapters.ingress import DesiredIngress, Ingress
from skep.netproxy.kernel.ingress.core.table import Egress, IngressPort
from tests.unit.netproxy.kernel.ingress_lab import (
    CLIENT,
    INTERFACE,
    NODES,
    OVERLAYS,
    IngressLab,
)

PORT = 8000


class Cluster:
    """A lab with one `Ingress` per node, all given the same desired state."""

    def __init__(self, lab: IngressLab, *, has_shortcut: bool) -> None:
        self.lab = lab
        self.has_shortcut = has_shortcut
        self.task_nodes: dict[str, str] = {}
        self.ingresses: dict[str, Ingress] = {}
        self.ingresses = self.restart()

    def restart(self) -> dict[str, Ingress]:
        for ingress in self.ingresses.values():
            ingress.close()
        self.ingresses = {
            n: Ingress(n, self.lab.node(n), INTERFACE, use_fastpath=self.has_shortcut)
            for n in NODES
        }
        return self.ingresses

    def add_task(self, task: str, node: str) -> str:
        """Add a task to a node and return its address, reusing an earlier test's task if
        possible.
        """
        self.task_nodes[task] = node
        if task not in self.lab.addresses:
            self.lab.add_task(task, node)
        assert self.lab.addresses[task].startswith(f"10.255.0.{node[1]}"), (
            "an earlier test placed this task on another node"
        )
        return self.lab.addresses[task]

    def desired_state(self, node: str, *ports: IngressPort) -> DesiredIngress:
        tasks = self.lab.tasks(
            *(task for task, task_node in self.task_nodes.items() if task_node == node)
        )
        return DesiredIngress(ports, Egress((), OVERLAYS, (4789,)), self.lab.routes(), tasks)

    def apply(self, *ports: IngressPort) -> None:
        for node, ingress in self.ingresses.items():
            assert ingress.apply(self.desired_state(node, *ports)) == ()

    @property
    def client(self) -> Path:
        return self.lab.lab.path(CLIENT)

    def address(self, node: str) -> str:
        return self.lab.lab.address(node)

    def port(self, *tasks: str, protocol: str = "tcp") -> IngressPort:
        return IngressPort(protocol, PORT, 80, tuple(self.lab.addresses[task] for task in tasks))

    def kernel_state(self) -> dict[str, str]:
        """Return all rules and routes in the kernel, including handles but not counters."""
        state = {}
        for name in (*NODES, *self.task_nodes):
            path = self.lab.path(name)
            nft = self.lab.lab.command(path, "nft", "--stateless", "--handle", "list", "ruleset")
            rules = self.lab.lab.command(path, "ip", "rule")
            routes = self.lab.lab.command(path, "ip", "-4", "route", "show", "table", "all")
            state[name] = nft + rules + routes
        return state


def flush_conntrack() -> None:
    with NFCTSocket() as connections:
        connections.flush()
