"""Calls from a worker to the netproxy on the same node.

A task that uses networks is attached before it starts and detached after it exits. Every call is
idempotent, so an agent that crashed midway can repeat it. An attachment outlives both processes.
"""

from __future__ import annotations

from pathlib import PurePosixPath

from skep.domain.base import NodeId, Pairs, ServiceId, Struct, TaskId, replace
from skep.domain.messages.history import Subject
from skep.domain.rows.objects import Attachment

# Contents of `router_directory`: the Docker API socket for Traefik, its certificates, and its
# plugin module at the path that Traefik expects.
ROUTER_SOCKET = "services.sock"
ROUTER_FILE = "certificates.yml"
ROUTER_PLUGIN = "skep/headertimeout"

EXIT_REASON_FILE = "exit-reason"
"""The file in netproxy's state directory with the last error that ended it."""


def router_directory(attach: str) -> str:
    """Return the configuration directory of a node's ingress router.

    It is next to netproxy's `attach` socket ("unix:/path"). The result is "" if there is no socket.
    """
    path = attach.removeprefix("unix:")
    return str(PurePosixPath(path).with_suffix(".router")) if path else ""


class AttachRequest(Struct, frozen=True, kw_only=True):
    """Attaches a task to its networks.

    The request fails until netproxy has received all of the networks and `names`. Callers should
    retry it.
    """

    task_id: TaskId
    service_id: ServiceId
    service_name: str
    attachments: tuple[Attachment, ...] = ()
    names: tuple[str, ...] = ()
    """Services that are referenced by `vip` templates in the task's spec."""
    hostname: str = ""
    stack: str = ""
    """Name of the task's stack. Its services take precedence over other services with the same name
    on these networks.
    """
    has_health_check: bool = False
    resolvers: tuple[str, ...] = ()
    """DNS servers for names outside the cluster, to use instead of the node's."""
    serves_dns: bool = False
    """Whether the task listens on port 53, which the node's DNS server must then leave free."""
    needs_own_names: bool = False
    """Whether the task may look itself up as soon as it starts. If so, the request waits briefly
    for the task's names to reach this node.
    """
    is_network_admin: bool = False
    """Whether a container in the task's namespace can configure it, as a VPN does. The task may
    then send from any address on its networks, and netproxy defers to its routes and rules.
    """
    has_dependents: bool = False
    """Whether other tasks may have joined the task's namespace."""
    joins: str = ""
    """The path of an owner's namespace. If set, the task is not attached itself. Its needs are
    added to the owner's instead, and stay in effect until the owner is detached.
    """

    @property
    def needs_dns_port(self) -> bool:
        """Whether port 53 must stay free. VPN clients often run an undeclared resolver on it."""
        return self.serves_dns or self.is_network_admin

    def with_needs_of(self, other: AttachRequest) -> AttachRequest:
        """Return this request, with any needs of the namespace that only `other` has."""
        return replace(
            self,
            serves_dns=self.serves_dns or other.serves_dns,
            is_network_admin=self.is_network_admin or other.is_network_admin,
            has_dependents=self.has_dependents or other.has_dependents or bool(other.joins),
        )


class AttachResponse(Struct, frozen=True, kw_only=True):
    """The network configuration for an attached task's processes."""

    namespace: str = ""
    """Path of the network namespace to enter, if any."""
    cgroup: str = ""
    """Path of the cgroup to enter, if any."""
    resolv_conf: str = ""
    """Content of the task's /etc/resolv.conf, if the task supports a private copy."""
    hosts: str = ""
    """Content of the task's /etc/hosts, if the task supports a private copy."""
    dns: str = ""
    """Address of the task's DNS server, such as "127.33.255.1:53"."""
    vips: Pairs = ()
    """The requested virtual IPs on this node."""
    address: str = ""
    """The address on which the task listens, if it differs from its address in the relay data
    plane.
    """


class DetachRequest(Struct, frozen=True, kw_only=True):
    """Detaches a task that has exited or never started."""

    task_id: TaskId


class CheckBusyRequest(Struct, frozen=True, kw_only=True):
    """Queries how many connections to a task are busy.

    A connection is busy if its client is waiting for a response or it transferred data within the
    last second. Idle connections and the task's outgoing connections are ignored. So are
    connections from other tasks of its service or disruption budget group, such as replication
    streams, which never become idle. Every open connection from an ingress router is busy.
    """

    task_id: TaskId
    address: str = ""
    """The task's address in the relay data plane."""


class CheckBusyResponse(Struct, frozen=True, kw_only=True):
    """Reports the number of connections that are currently busy."""

    connections: int = 0


class HoldTasksRequest(Struct, frozen=True, kw_only=True):
    """Lists all of the worker's tasks. Netproxy detaches any task that is not listed."""

    task_ids: tuple[TaskId, ...] = ()


class SetRouterPortsRequest(Struct, frozen=True, kw_only=True):
    """Checks whether these ports are available to the node's ingress router."""

    ports: tuple[int, ...] = ()


class SetRouterPortsResponse(Struct, frozen=True, kw_only=True):
    """The result of a `SetRouterPortsRequest`."""

    problem: str = ""
    """Describes any port conflicts with other processes on the node. Empty if the router may
    start.
    """
    held_ports: tuple[int, ...] = ()
    """The ports that `problem` is about."""


class GetAttributesRequest(Struct, frozen=True, kw_only=True):
    """Requests the network attributes of this node."""


class GetAttributesResponse(Struct, frozen=True, kw_only=True):
    """The node's network attributes, by name. See docs/contributing/data-plane.md."""

    attributes: Pairs = ()


class GetStatusRequest(Struct, frozen=True, kw_only=True):
    """Queries whether netproxy has set up the node's network."""


class GetStatusResponse(Struct, frozen=True, kw_only=True):
    """Reports whether netproxy has set up the node's network."""

    waiting_for: str = ""
    """Why the node cannot carry traffic yet, or "" if it can."""
    problems: tuple[str, ...] = ()
    """Settings that netproxy failed to apply."""


class GetTrafficRequest(Struct, frozen=True, kw_only=True):
    """Requests the connection and request counters of services."""


class TrafficCount(Struct, frozen=True, kw_only=True):
    """The cumulative counters of a port or host."""

    subject: Subject
    service: str
    name: str
    values: tuple[float, ...]
    """Totals since the counting process started, in the order of `MEASURES` in
    `skep.domain.messages.history`.
    """
    is_new: bool = False
    """Whether all of the totals were counted since the previous response."""


class GetTrafficResponse(Struct, frozen=True, kw_only=True):
    """All traffic counters of this node."""

    counts: tuple[TrafficCount, ...] = ()


class AttachmentResult(Struct, frozen=True, kw_only=True):
    """Acknowledges an attach API call."""

    node_id: NodeId
    unknown: tuple[TaskId, ...] = ()
    """Listed tasks that netproxy does not know, because its saved attachments were unreadable. The
    worker must reattach them and then resend the list.
    """
