"""A node's host settings: its address, UDP ports and file paths."""

from __future__ import annotations

import fcntl
import os
from dataclasses import dataclass
from pathlib import Path

from skep.domain.address import VXLAN_PORT, WIREGUARD_PORT
from skep.domain.host_networks import DEFAULT_EGRESS_SUBNET
from skep.errors import Rejected
from skep.netproxy.kernel.links.core.names import check_id
from skep.netproxy.linux import netns


@dataclass(frozen=True)
class NodeConfig:
    """The network configuration of a node on this host.

    All nodes of a cluster must use the same UDP ports.
    """

    node: str
    address: str
    """The node's advertised address."""
    vxlan_port: int = VXLAN_PORT
    wireguard_port: int = WIREGUARD_PORT
    egress_subnet: str = DEFAULT_EGRESS_SUBNET
    """The subnet from which tasks get their egress addresses."""
    mesh_mtu: int = 0
    """The MTU of the WireGuard tunnel if the cluster is a mesh, or else 0.

    The managers' current setting replaces it.
    """
    directory: Path = Path("/run/skep")
    namespace: Path | None = None
    """Path of the node's network namespace, which must hold `address`, or None for the namespace of
    this process. Nodes in different namespaces can share a host.
    """

    def overlay_ports(self, *, encrypted: bool) -> tuple[int, ...]:
        """Return the UDP ports that carry overlay traffic between nodes, and bypass conntrack.

        A mesh has none, so that a stateful firewall accepts the responses to a node that dials out.
        """
        if self.mesh_mtu:
            return ()
        return (self.vxlan_port, self.wireguard_port) if encrypted else (self.vxlan_port,)

    @property
    def home(self) -> Path:
        """The node's runtime directory. Raises Rejected if the node ID is invalid."""
        return self.directory / check_id(self.node, "node ID")

    @property
    def sandbox(self) -> Path:
        """The path of the sandbox namespace, which contains the bridges."""
        return self.home / "sandbox"

    @property
    def tunnel(self) -> Path:
        """The path of the tunnel namespace, which contains the WireGuard device."""
        return self.home / "tunnel"

    @property
    def tasks(self) -> Path:
        """The directory that contains the bind mounts of the task namespaces."""
        return self.home / "netns"

    def task(self, task_id: str) -> Path:
        """Return the path of a task's namespace. Raises Rejected if the ID is invalid."""
        return self.tasks / check_id(task_id, "task ID")

    def task_ids(self) -> list[str]:
        """Return the sorted IDs of the tasks that have a namespace file."""
        try:
            return sorted(os.listdir(self.tasks))
        except FileNotFoundError:
            return []

    def enter(self) -> None:
        """Move the calling thread into the node's namespace permanently. Raises OSError."""
        if self.namespace is not None:
            netns.enter(self.namespace)

    def lock(self) -> int:
        """Acquire an exclusive lock on the node's kernel resources.

        The lock is independent of the state directory.

        Returns:
            A file descriptor. Closing it releases the lock.

        Raises:
            Rejected: Another process holds the lock.
            OSError: Failed to create or open the node's runtime directory.
        """
        self.home.mkdir(parents=True, exist_ok=True, mode=0o700)
        fd = os.open(self.home, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(fd)
            raise Rejected(
                f"another netproxy for node {self.node} is already running on this host and has "
                f"locked {self.home}; stop it first, or use a different node ID"
            ) from None
        return fd
