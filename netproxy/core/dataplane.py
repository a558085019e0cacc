"""The data plane interface, implemented by the relay and kernel data planes."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Set
from dataclasses import dataclass
from typing import Protocol

from skep.domain.base import NodeId, TaskId
from skep.domain.messages.attach import AttachRequest, CheckBusyResponse
from skep.domain.messages.endpoints import Diagnosis, NetworkQuery, RouterFiles
from skep.domain.messages.netproxy_errors import ErrorScope, NetproxyError
from skep.domain.rows.datapaths import PathReport, PathSuspects
from skep.domain.rows.objects import Attachment
from skep.netproxy.core.addressing import Addressing
from skep.netproxy.core.peers import Callers
from skep.netproxy.core.snapshot import ClusterSnapshot, LostNode


@dataclass(frozen=True, slots=True)
class AttachResult:
    """The namespace and cgroup that a task's processes join to use its networks.

    See `skep.domain.messages.attach.AttachResponse`.
    """

    namespace: str = ""
    cgroup: str = ""


class Paths(Protocol):
    """The part of the path monitor that communicates with the managers."""

    @property
    def report(self) -> PathReport:
        """The node's failed paths."""

    def set_suspects(self, suspects: PathSuspects) -> None:
        """Set the nodes that other nodes have failed paths to or from."""


class Departures(Protocol):
    """The addresses of tasks that are gone, which must survive a restart until they are handled."""

    def list_pending(self, snapshot: ClusterSnapshot) -> tuple[Attachment, ...]:
        """Return the addresses to save with a snapshot, which may not have been applied yet."""

    def add(self, addresses: Iterable[Attachment]) -> None:
        """Queue addresses that tasks have left."""


ROUTER_PAUSED = NetproxyError(
    message="changes for the router are deferred", scope=ErrorScope.ROUTER
)
"""A result of `Network.apply` that only delays the acknowledgment. It is never reported."""


class Network(Protocol):
    """Node networking interface used by the endpoint watcher."""

    @property
    def paths(self) -> Paths:
        """The monitor of the node's data paths."""

    @property
    def departures(self) -> Departures:
        """The watcher for tasks that are gone."""

    async def apply(self, snapshot: ClusterSnapshot) -> tuple[NetproxyError, ...]:
        """Apply a snapshot and return any errors, with the guarantees of `Dataplane.apply`."""

    async def diagnose(self, question: NetworkQuery) -> Diagnosis:
        """Run network diagnostics and return a human-readable result."""

    def route(self, files: RouterFiles) -> None:
        """Pass TLS certificates to the node's ingress router."""

    def set_lost_nodes(self, node_ids: Collection[NodeId] | None) -> None:
        """Set the IDs of the lost nodes. `node_ids` is None if no manager is reachable."""


class OpenConnections(Protocol):
    """The TCP connections that this node had with some task addresses at one time."""

    @property
    def addresses(self) -> Collection[Attachment]:
        """The addresses that have connections."""

    async def is_answering(self, address: Attachment, deadline_s: float) -> bool:
        """Return whether any task has an address. Returns True if the result is inconclusive."""

    async def verify(self, addresses: Collection[Attachment]) -> None:
        """Have the tasks at these addresses reset the connections that they do not know."""

    async def reset(self, addresses: Collection[Attachment], silent_s: float) -> None:
        """Reset the connections, except for sockets that received data in the last `silent_s`.

        Raises:
            OSError: The connections could not be reset.
        """


class NoConnections:
    """Empty `OpenConnections`."""

    addresses: Collection[Attachment] = ()

    async def is_answering(self, address: Attachment, deadline_s: float) -> bool:
        """Return True, because nothing is probed."""
        return True

    async def verify(self, addresses: Collection[Attachment]) -> None:
        """Do nothing."""

    async def reset(self, addresses: Collection[Attachment], silent_s: float) -> None:
        """Do nothing."""


class Connections(Protocol):
    """Open connections between this node and tasks on other nodes."""

    async def is_reachable(self, node: LostNode, deadline_s: float) -> bool:
        """Return whether the node's host is reachable, even if Skep is not running on it.

        Returns True if the result is inconclusive.
        """

    async def reset(self, node: LostNode, silent_s: float) -> None:
        """Reset connections to and from the node's tasks.

        Connections that received data within the last `silent_s` seconds are left open.

        Raises:
            OSError: The connections could not be reset.
        """

    async def finish(self, node_id: NodeId) -> None:
        """Close the remote ends of reset connections after the node recovers."""

    async def find_open(self, addresses: Set[Attachment]) -> OpenConnections:
        """Return the connections with these addresses that the remote end has not closed.

        Raises:
            OSError: The connections could not be listed.
        """


class Dataplane(Protocol):
    """Forwards traffic for this node's tasks."""

    @property
    def connections(self) -> Connections:
        """Open connections to tasks on other nodes."""

    @property
    def name(self) -> str:
        """The name shown in the node's description: "relay" or "kernel"."""

    @property
    def addressing(self) -> Addressing:
        """The addressing scheme used for DNS records on this node."""

    async def apply(self, snapshot: ClusterSnapshot) -> tuple[NetproxyError, ...]:
        """Configure the data plane to serve the services in a snapshot.

        After this returns, no new connection reaches a task that is missing from the snapshot, even
        if there were errors. Existing connections are unaffected. Applying the same snapshot again
        retries whatever failed.

        Returns:
            An error for each part that could not be applied.

        Raises:
            Retryable: New connections might still reach a removed task.
        """

    async def attach(self, request: AttachRequest, snapshot: ClusterSnapshot) -> AttachResult:
        """Attach a task to its networks, all of which must be in the snapshot.

        If the task is already attached, only the missing resources are created.

        Raises:
            Retryable: The task could not be attached.
        """

    async def detach(self, task_ids: Iterable[TaskId]) -> None:
        """Remove all network resources of the given tasks. Idempotent.

        Raises:
            Retryable: The resources could not be removed.
        """

    async def attached(self) -> frozenset[TaskId]:
        """Return the tasks that have network resources, regardless of in-memory state."""

    async def check_busy(
        self, task_id: TaskId, address: str, callers: Callers
    ) -> CheckBusyResponse:
        """Return how many of a local task's TCP connections have a request in flight.

        See `skep.domain.messages.attach.CheckBusyRequest`.
        """

    async def probe(
        self, task_id: TaskId | None, address: str, port: int, deadline_s: float
    ) -> int:
        """Connect to an endpoint and return the connection time in nanoseconds.

        The connection originates from the given task. If `task_id` is None, it originates from the
        node, like a published port connection.

        Raises:
            OSError: The connection failed.
            TimeoutError: The connection was not established within `deadline_s`.
        """

    async def differences(self) -> tuple[NetproxyError, ...]:
        """Describe how the actual state differs from the applied state."""

    def facts(self) -> tuple[str, ...]:
        """Return human-readable details about the data plane for troubleshooting."""

    async def close(self, drain_s: float) -> None:
        """Stop accepting connections, and reset any that are still open after `drain_s`."""
