"""Addressing of services and tasks in the two data planes."""

from __future__ import annotations

from skep.domain.address import relay_vip
from skep.domain.base import NetworkId
from skep.domain.messages.endpoints import Endpoint, NetworkEntry
from skep.domain.rows.objects import Vip


class RelayAddressing:
    """Loopback addressing, with one address per task and a per-node block for virtual IPs."""

    def __init__(self, block: int, node_number: int) -> None:
        self._block = block
        self._node_number = node_number

    def vip(self, vip: Vip) -> str:
        """Return the node-local address of a virtual IP."""
        return relay_vip(self._block, self._node_number, vip.index)

    def task(self, endpoint: Endpoint, network_id: NetworkId) -> str:
        """Return a task's address as seen from this node, or "" if it is not on the network."""
        is_attached = any(
            attachment.network_id == network_id for attachment in endpoint.attachments
        )
        return endpoint.address if is_attached else ""

    def subnets(self, network: NetworkEntry) -> tuple[str, ...]:
        """Return the subnets of a network. All networks share the same loopback ranges."""
        tasks = f"127.{self._block}.0.0/16"
        return (tasks, f"127.{self._block + self._node_number}.0.0/16")


class KernelAddressing:
    """Subnet-based addressing, which is identical on every node."""

    def vip(self, vip: Vip) -> str:
        """Return the node-local address of a virtual IP."""
        return vip.address

    def task(self, endpoint: Endpoint, network_id: NetworkId) -> str:
        """Return a task's address as seen from this node, or "" if it is not on the network."""
        addresses = (a.address for a in endpoint.attachments if a.network_id == network_id)
        return next(addresses, "")

    def subnets(self, network: NetworkEntry) -> tuple[str, ...]:
        """Return the subnets of a network."""
        return network.subnets


Addressing = RelayAddressing | KernelAddressing


TASK_DNS = ("127.0.0.11", 53)
"""The address of the DNS server inside each task's namespace."""
MOVED_DNS_PORT = 61053
"""The port on which it really listens if the task needs port 53. It is not an ephemeral port."""
