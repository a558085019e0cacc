"""Service endpoints, as a pure projection of the cluster database.

Managers compute the projection, and netproxies watch it as a single versioned stream. Each update
carries `from_version`. A netproxy at any other version requests the complete state.
"""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter

from skep.domain.base import (
    ClusterId,
    NetworkId,
    NodeId,
    Pairs,
    ServiceId,
    Struct,
    TaskId,
    lookup,
    redacted_repr,
    replace,
)
from skep.domain.host_networks import ADDRESSES_ATTRIBUTE, parse_addresses
from skep.domain.mesh import MeshLocation
from skep.domain.messages.netproxy_errors import NetproxyError
from skep.domain.messages.preflight import ExchangeResult, ProbeExchange
from skep.domain.messages.sleep import ActivityReport, SleepSettings
from skep.domain.rows.datapaths import PathCheck, PathReport, PathSuspects
from skep.domain.rows.nodes import MTU_ATTRIBUTE, WIREGUARD_KEY_ATTRIBUTE, Availability, Node
from skep.domain.rows.objects import Attachment, Network, PortAccess, Task, Vip
from skep.domain.rows.positions import StatePosition
from skep.domain.rows.states import DesiredState
from skep.domain.spec.rules import Claim
from skep.domain.spec.service import EndpointMode, ExposedPort, Port

ENDPOINT_FORMAT = 2
# A node label that lists ports, such as "80,443", which services may take over once other processes
# release them.
SERVICE_PORTS = "skep.service-ports"
# Prefixes of a service's name in DNS, for all of its running tasks and for its leader.
MEMBERS_PREFIX = "members."
LEADER_PREFIX = "leader."
CANARY_PREFIX = "canary."
"""The prefix for the new revision's tasks during a canary or blue-green release."""


class Endpoint(Struct, frozen=True, kw_only=True):
    """A task that serves traffic on its service's target ports."""

    task_id: TaskId
    node_id: NodeId
    address: str
    """The task's address in the relay data plane."""
    attachments: tuple[Attachment, ...] = ()
    """The task's addresses in the kernel data plane."""
    name: str = ""
    """The task's name, `service.slot`."""
    hostname: str = ""
    """The container's hostname, if the service sets one."""
    is_starting: bool = False
    """Whether the task is a stack's container that has not passed its health check yet, a task
    without a check that is not listening yet, or an owner that waits for its dependents.
    """
    name_rank: int = 0
    """For a task that does not serve traffic, its rank among such tasks of its slot, from 1. The
    slot's names resolve to its serving tasks, or else to the lowest rank. It is 0 for serving
    tasks, and for one-off runs, which have no names.
    """
    is_dormant: bool = False
    """Whether the task is on a lost node or is not allowed to start yet."""
    is_health_unknown: bool = False
    """Whether the task's health can no longer be confirmed. Load balancers prefer other tasks."""


class NetworkAttachment(Struct, frozen=True, kw_only=True):
    """A service's attachment to a network, with its aliases on that network."""

    network_id: NetworkId
    aliases: tuple[str, ...] = ()


class TrafficSplit(Struct, frozen=True, kw_only=True):
    """The division of a service's HTTP requests during a canary or blue-green release."""

    revision: int
    """The task revision of the canary."""
    stable_revision: int
    task_ids: tuple[TaskId, ...] = ()
    """The canary's healthy tasks. While it has no share, they are in `inactive_endpoints`."""
    buckets: tuple[int, ...] = ()
    """The canary's buckets. The service's remaining `endpoints` serve all other buckets."""


class ServiceEndpoints(Struct, frozen=True, kw_only=True):
    """A service's ports, addresses and endpoints."""

    service_id: ServiceId
    name: str
    ports: tuple[Port, ...] = ()
    endpoints: tuple[Endpoint, ...] = ()
    """The tasks that are healthy, or were when that was last known, sorted by task ID."""
    endpoint_mode: EndpointMode = EndpointMode.VIP
    exposed: tuple[ExposedPort, ...] = ()
    networks: tuple[NetworkAttachment, ...] = ()
    vips: tuple[Vip, ...] = ()
    inactive_endpoints: tuple[Endpoint, ...] = ()
    """Live tasks on the service's networks that are starting or draining, sorted by task ID. They
    receive no new connections, but are reachable at their own addresses.
    """
    router_labels: Pairs = ()
    """The labels that Traefik reads."""
    routed: tuple[int, ...] = ()
    """The task ports that Traefik connects to."""
    stack: str = ""
    """Name of the service's stack, if any."""
    created_at_ns: int = 0
    """The service's creation time. Set only if it has Traefik labels."""
    claims: tuple[Claim, ...] = ()
    """The service's route claims, if it has Traefik labels."""
    leader_id: TaskId | None = None
    """The task that `leader.<service>` resolves to."""
    is_job: bool = False
    """Whether the service is a job, which may have inherited another service's hostname."""
    is_removing: bool = False
    """Whether the service is being removed. Only the names of its remaining tasks resolve."""
    budget_group: str = ""
    """The disruption budget group that the service shares with other services of its stack."""
    split: TrafficSplit | None = None
    """Set during a canary or blue-green release."""
    sleep: SleepSettings | None = None
    """Set if the service scales to zero, whether or not it is sleeping."""
    account: str = ""
    """The account of its request metrics (`skep.domain.metric_accounts`), if it has labels."""

    @property
    def canaries(self) -> tuple[Endpoint, ...]:
        """The healthy tasks of the new revision in a canary or blue-green release."""
        task_ids = frozenset(() if self.split is None else self.split.task_ids)
        return tuple(
            task for task in (*self.endpoints, *self.inactive_endpoints) if task.task_id in task_ids
        )

    @property
    def reachable(self) -> tuple[Endpoint, ...]:
        """The tasks that other tasks reach through the service's name or virtual IP.

        These are the healthy tasks or, if there are none, the starting ones. As in Compose, a
        service may need its peers to connect before it can become healthy.
        """
        return self.endpoints or tuple(task for task in self.inactive_endpoints if task.is_starting)


class EndpointChanges(Struct, frozen=True, kw_only=True):
    """The tasks that have changed in a service that is otherwise unchanged."""

    service_id: ServiceId
    endpoints: tuple[Endpoint, ...] = ()
    inactive_endpoints: tuple[Endpoint, ...] = ()
    removed: tuple[TaskId, ...] = ()

    def apply_to(self, service: ServiceEndpoints) -> ServiceEndpoints:
        """Return a service with these changes."""
        changed = {item.task_id for item in (*self.endpoints, *self.inactive_endpoints)}
        changed.update(self.removed)

        def merge(old: tuple[Endpoint, ...], new: tuple[Endpoint, ...]) -> tuple[Endpoint, ...]:
            unchanged = (item for item in old if item.task_id not in changed)
            return tuple(sorted((*unchanged, *new), key=attrgetter("task_id")))

        return replace(
            service,
            endpoints=merge(service.endpoints, self.endpoints),
            inactive_endpoints=merge(service.inactive_endpoints, self.inactive_endpoints),
        )


class NetworkEntry(Struct, frozen=True, kw_only=True):
    """A network with its allocated subnet and any subnets added later."""

    network_id: NetworkId
    name: str
    vni: int
    subnet: str
    gateway: str = ""
    is_internal: bool = False
    is_ingress: bool = False
    is_encrypted: bool = False
    extra_subnets: tuple[str, ...] = ()
    mesh_mtu: int = 0
    """In a mesh, the MTU of the tunnel. Set only for the ingress network, which all nodes have."""
    port_access: PortAccess | None = None
    """The limit on published ports, with the nodes among its sources. Set like `mesh_mtu`."""

    @property
    def subnets(self) -> tuple[str, ...]:
        """All subnets of the network, oldest first."""
        return (self.subnet, *self.extra_subnets)


class NodeEntry(Struct, frozen=True, kw_only=True):
    """A node that runs a netproxy."""

    node_id: NodeId
    name: str = ""
    address: str = ""
    """The node's address on the underlay network."""
    ingress_address: str = ""
    """The node's address on the ingress network."""
    wireguard_key: str = ""
    """The node's public WireGuard key, if it supports encryption."""
    service_ports: tuple[int, ...] = ()
    """Ports that an operator has reassigned from other processes to services."""
    mesh: MeshLocation | None = None
    """Present exactly if the cluster is a mesh. `address` is then reachable only within the node's
    site.
    """
    is_relay: bool = False
    """Whether the node forwards traffic between the nodes of a mesh that have no direct path."""
    mtu: int = 0
    """See `MTU_ATTRIBUTE`. 0 if the node does not report it."""
    other_addresses: tuple[str, ...] = ()
    """Further addresses from which the node may send VXLAN packets."""
    can_relay: bool = False
    """Whether the node is a manager of a mesh, and may therefore become the relay."""
    is_drained: bool = False
    needs_router: bool = False
    """Whether the cluster has an ingress router, even if this node does not run it."""

    @property
    def unique_addresses(self) -> tuple[str, ...]:
        """The addresses that identify the node.

        In a mesh, `address` does not: another node or a client may have it on its own network.
        """
        return (
            (self.ingress_address,)
            if self.mesh is not None
            else (self.address, self.ingress_address)
        )


class NetworkQuery(Struct, frozen=True, kw_only=True):
    """Requests a node's view of the network, or how `name` resolves for the task `task_id`.

    The response is a `Diagnosis`.
    """

    id: str
    name: str = ""
    task_id: TaskId | None = None
    is_ping: bool = False
    """Only check that the netproxy responds. The diagnosis is then empty."""
    exchange: ProbeExchange | None = None
    """With `is_ping`, take part in the checks for a machine that joins or is promoted."""


class Probe(Struct, frozen=True, kw_only=True):
    """The result of connecting to one endpoint: either `latency_ns` or `error`.

    Both are absent if the service has no port to connect to.
    """

    task_id: TaskId
    node_id: NodeId
    address: str
    latency_ns: int | None = None
    error: str = ""


class NameResolution(Struct, frozen=True, kw_only=True):
    """The result of resolving a name for one task."""

    name: str
    kind: str
    """"vip", "tasks" or "unknown"."""
    network: str = ""
    service: str = ""
    addresses: tuple[str, ...] = ()
    probes: tuple[Probe, ...] = ()
    reason: str = ""
    sharing: tuple[str, ...] = ()
    """Other services with the same name. Their addresses are included in `addresses`."""


class Diagnosis(Struct, frozen=True, kw_only=True):
    """One node's view of the network."""

    query_id: str
    node_id: NodeId
    plane: str = ""
    held_version: int = 0
    applied_version: int = 0
    problems: tuple[str, ...] = ()
    """Settings that the netproxy failed to apply."""
    differences: tuple[str, ...] = ()
    """Differences between the applied state and the state of the kernel or the netproxy's
    workers.
    """
    details: tuple[str, ...] = ()
    resolution: NameResolution | None = None
    paths: PathCheck = PathCheck()
    """The node's failed data paths. `results` is omitted, because a cluster has too many."""
    warnings: tuple[str, ...] = ()
    """Risks in the host's configuration that do not keep the node from working."""
    exchange: ExchangeResult | None = None
    """The result of `NetworkQuery.exchange`, unless the node could not take part."""


class RouterCertificate(Struct, frozen=True, kw_only=True):
    """A certificate with its chain, and its private key (PEM)."""

    chain: str
    key: str

    def __repr__(self) -> str:
        """Return the representation with the key redacted, so that it is safe to log."""
        return redacted_repr(self, "key")


class RouterFiles(Struct, frozen=True, kw_only=True):
    """The certificates, ACME challenges and ports of a node's ingress router."""

    certificates: tuple[RouterCertificate, ...] = ()
    challenges: Pairs = ()
    """Responses to ACME challenges, by token."""
    is_local: bool = True
    """False if the node no longer runs a router."""
    ports: tuple[int, ...] = ()
    """The router's HTTP and HTTPS ports."""
    order: tuple[int, ...] = ()
    """If set, the complete list of certificates, as indexes into the certificates of the stream's
    previous files followed by `certificates`.
    """

    def relative_to(self, previous: RouterFiles) -> RouterFiles:
        """Return these files without the certificates that the receiver already has."""
        known = set(previous.certificates)
        added = tuple(item for item in self.certificates if item not in known)
        indexes = {item: index for index, item in enumerate((*previous.certificates, *added))}
        order = tuple(indexes[item] for item in self.certificates)
        return replace(self, certificates=added, order=order)

    def apply_to(self, previous: RouterFiles) -> RouterFiles:
        """Return the complete files. This reverses `relative_to`."""
        if not self.order:
            return self
        available = (*previous.certificates, *self.certificates)
        return replace(self, certificates=tuple(available[i] for i in self.order), order=())


class LostNodes(Struct, frozen=True, kw_only=True):
    """The nodes that have stopped sending heartbeats. Their machines may still be running."""

    node_ids: tuple[NodeId, ...] = ()
    is_leaderless: bool = False
    """Whether the sending manager has no leader, and therefore cannot tell which nodes are lost."""
    is_incremental: bool = False
    """Whether the nodes that the stream last listed are still lost, except for `returned`."""
    returned: tuple[NodeId, ...] = ()

    def relative_to(self, previous: LostNodes) -> LostNodes:
        """Return only the difference from the list that the receiver already has."""
        before, after = set(previous.node_ids), set(self.node_ids)
        added, returned = tuple(sorted(after - before)), tuple(sorted(before - after))
        return replace(self, node_ids=added, returned=returned, is_incremental=True)

    def apply_to(self, previous: LostNodes) -> LostNodes:
        """Return the complete list. This reverses `relative_to`."""
        if not self.is_incremental:
            return self
        node_ids = {*previous.node_ids, *self.node_ids}.difference(self.returned)
        return LostNodes(node_ids=tuple(sorted(node_ids)), is_leaderless=self.is_leaderless)


class EndpointUpdate(Struct, frozen=True, kw_only=True):
    """An incremental or complete update on the endpoint stream.

    An empty update only advances the version. An update with `query`, `managers`, `router`,
    `lost` or `suspects` has no other content and does not advance the version.
    """

    from_version: int
    version: int
    is_complete: bool = False
    """The update holds the complete state instead of a delta."""
    is_partial: bool = False
    """More frames of the same update follow."""
    services: tuple[ServiceEndpoints, ...] = ()
    removed_services: tuple[ServiceId, ...] = ()
    nodes: tuple[NodeEntry, ...] = ()
    removed_nodes: tuple[NodeId, ...] = ()
    networks: tuple[NetworkEntry, ...] = ()
    removed_networks: tuple[NetworkId, ...] = ()
    query: NetworkQuery | None = None
    managers: tuple[str, ...] = ()
    """Control addresses of all managers."""
    router: RouterFiles | None = None
    """Sent only to nodes that run an ingress router."""
    lost: LostNodes | None = None
    suspects: PathSuspects | None = None
    position: StatePosition | None = None
    """Identifies the state at `version`."""
    changes: tuple[EndpointChanges, ...] = ()
    """Changes to services that the netproxy has at `from_version`."""
    is_keepalive: bool = False
    """The update is empty, and needs no acknowledgment. Managers of 0.4.0 await one for each."""


class FollowRequest(Struct, frozen=True, kw_only=True):
    """The netproxy's first message on the endpoint stream."""

    format: int
    cluster_id: ClusterId
    node_id: NodeId
    applied_version: int = 0
    """0 requests a complete update."""
    instance_id: str = ""
    """Changes every time the netproxy starts."""
    has_labels: bool = False
    """Whether the netproxy already has the ingress router labels, which are sent only to nodes that
    run a router.
    """
    address: str = ""
    """The IP address of the netproxy's machine."""
    boot_id: str = ""
    """In a mesh, the kernel's boot ID, which identifies the machine instead of its address."""
    position: StatePosition = StatePosition()
    """The state of the netproxy's endpoints."""
    obeys_port_access: bool = False
    """Whether the netproxy enforces `NetworkEntry.port_access`, or else closes the ports."""
    accepts_changes: bool = False
    """Whether the netproxy reads `EndpointUpdate.changes`, and relative `router` and `lost`."""


class NetproxyApplied(Struct, frozen=True, kw_only=True):
    """Reports that a node has applied everything up to `version`, except for `errors`."""

    version: int
    errors: tuple[NetproxyError, ...] = ()
    plane_version: int = 0
    """While changes for the router are deferred, the later version that all else has applied."""


class NetproxyMessage(Struct, frozen=True, kw_only=True):
    """A frame from the netproxy. Exactly one field is set."""

    follow: FollowRequest | None = None
    applied: NetproxyApplied | None = None
    diagnosis: Diagnosis | None = None
    paths: PathReport | None = None
    activity: ActivityReport | None = None


def is_serving(task: Task) -> bool:
    """Return whether the task may receive new connections."""
    return (
        task.desired_state is DesiredState.RUNNING
        and task.may_be_available
        and task.node_id is not None
        and task.lost_at_ns is None
        and task.origin is None
    )


def prefer_healthy(endpoints: Sequence[Endpoint]) -> Sequence[Endpoint]:
    """Return the endpoints that are known to be healthy, or all of them if there are none."""
    if not any(endpoint.is_health_unknown for endpoint in endpoints):
        return endpoints
    return [endpoint for endpoint in endpoints if not endpoint.is_health_unknown] or endpoints


def is_placed(task: Task) -> bool:
    """Return whether the task is assigned to a node and may have a process there."""
    return task.node_id is not None and not task.is_terminal


def project_network(network: Network, *, mesh_mtu: int = 0) -> NetworkEntry | None:
    """Return a network's entry, or None if the network has not been allocated yet.

    In a mesh, all networks are encrypted.
    """
    if network.vni is None:
        return None
    return NetworkEntry(
        network_id=network.id,
        name=network.name,
        vni=network.vni,
        subnet=network.subnet,
        gateway=network.gateway,
        is_internal=network.spec.is_internal,
        is_ingress=network.is_ingress,
        is_encrypted=network.spec.is_encrypted or bool(mesh_mtu),
        extra_subnets=network.extra_subnets,
        mesh_mtu=mesh_mtu if network.is_ingress else 0,
    )


def project_node(node: Node, *, needs_router: bool = False) -> NodeEntry | None:
    """Return a node's entry, or None if the node has no netproxy."""
    description = node.description
    if not description.has_netproxy:
        return None
    reported = lookup(description.attributes, ADDRESSES_ATTRIBUTE)
    return NodeEntry(
        node_id=node.id,
        name=node.name,
        address=description.ip_address,
        ingress_address=node.ingress_address,
        wireguard_key=lookup(description.attributes, WIREGUARD_KEY_ATTRIBUTE) or "",
        service_ports=service_ports(node),
        mtu=_parse_mtu(lookup(description.attributes, MTU_ATTRIBUTE) or ""),
        mesh=node.mesh_location,
        is_relay=node.is_relay,
        is_drained=node.availability is Availability.DRAIN,
        needs_router=needs_router,
        can_relay=bool(node.control_address) and description.mesh is not None,
        other_addresses=tuple(
            address for address in parse_addresses(reported or "") if address != description.address
        ),
    )


def _parse_mtu(text: str) -> int:
    return int(text) if text.isascii() and text.isdigit() and len(text) <= 5 else 0


def service_ports(node: Node) -> tuple[int, ...]:
    """Return the ports that an operator has reassigned to services on a node."""
    words = (lookup(node.labels, SERVICE_PORTS) or "").replace(" ", "").split(",")
    return tuple(
        int(word) for word in words if word.isascii() and word.isdigit() and len(word) <= 5
    )
