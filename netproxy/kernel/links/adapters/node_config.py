"""Where a node is on its machine: its address, its UDP ports and its files."""

from __future__ import annotations

import fcntl
import os
from dataclasses import dataclass
from pathlib import Path

from skep.domain.address import VXLAN_PORT, WIREGUARD_PORT
from skep.errors import Rejected
from skep.netproxy.kernel.links.core.gateway import DEFAULT_SUBNET
from skep.netproxy.kernel.links.core.names import check_id
from skep.netproxy.linux import netns


@dataclass(frozen=True)
class NodeConfig:
    """A node on this machine, whose `address` the other nodes know.

    `namespace` is the file of the node's own network namespace, which holds that address; None is
    the process's namespace. Nodes in different namespaces may share a machine. All nodes of a
    cluster use the same UDP ports. Tasks get their addresses on the way out from `egress_subnet`.
    """

    node: str
    address: str
    vxlan_port: int = VXLAN_PORT
    wireguard_port: int = WIREGUARD_PORT
    egress_subnet: str = DEFAULT_SUBNET
    folder: Path = Path("/run/skep")
    namespace: Path | None = None

    def carriers(self, *, is_encrypting: bool) -> tuple[int, ...]:
        """The UDP ports that carry networks from node to node."""
        return (self.vxlan_port, self.wireguard_port) if is_encrypting else (self.vxlan_port,)

    @property
    def home(self) -> Path:
        """The folder of this node; raises Rejected for a name that can't be one."""
        return self.folder / check_id(self.node, "a node")

    @property
    def sandbox(self) -> Path:
        """The file that holds the namespace of the bridges."""
        return self.home / "sandbox"

    @property
    def tunnel(self) -> Path:
        """The file that holds the namespace of WireGuard's inner side."""
        return self.home / "tunnel"

    @property
    def tasks(self) -> Path:
        """The folder of the files that hold the tasks' namespaces."""
        return self.home / "netns"

    def task(self, task_id: str) -> Path:
        """The file that holds one task's namespace; raises Rejected for a strange id."""
        return self.tasks / check_id(task_id, "a task")

    def task_ids(self) -> list[str]:
        """The tasks that have such a file, sorted."""
        try:
            return sorted(os.listdir(self.tasks))
        except FileNotFoundError:
            return []

    def enter(self) -> None:
        """Move the calling thread into the node's own namespace, for good. Raises OSError."""
        if self.namespace is not None:
            netns.enter(self.namespace)

    def lock(self) -> int:
        """Lock what the node has in the kernel for one process, wherever its state folder is.

        The lock ends with the returned descriptor. Raises Rejected while another process has it,
        and OSError.
        """
        self.home.mkdir(parents=True, exist_ok=True, mode=0o700)
        fd = os.open(self.home, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(fd)
            raise Rejected(
                f"another netproxy of node {self.node} runs on this machine, and has {self.home}; "
                "stop that one first, or give this node an id of its own"
            ) from None
        return fd
