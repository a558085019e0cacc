"""Where services can be reached: a pure projection of the cluster database.

Managers compute it, netproxies follow it as one versioned stream. An update carries
`from_version`; a netproxy that isn't exactly there asks for the whole.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from skep.domain.base import (
    ClusterId,
    NetworkId,
    NodeId,
    Pairs,
    ServiceId,
    Struct,
    TaskId,
    lookup,
    shielded,
)
from skep.domain.rows.nodes import WIREGUARD_KEY_NOTE, Node
from skep.domain.rows.objects import Attachment, Network, Service, Task, Vip
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.routing import routing_of
from skep.domain.spec.rules import Claim
from skep.domain.spec.service import EndpointMode, ExposedPort, Port

ENDPOINT_FORMAT = 2
# A node's label with the ports that services get there as soon as they are free, such as "80,443".
SERVICE_PORTS = "skep.service-ports"


class Endpoint(Struct, frozen=True, kw_only=True):
    """One task, at `address` in the relay plane, at its `attachments` in the kernel plane, on the
    target port of each of the service's ports. `name` is the task's own, `service.slot`, and
    `hostname` that of its container, if the service sets one."""

    task_id: TaskId
    node_id: NodeId
    address: str
    attachments: tuple[Attachment, ...] = ()
    name: str = ""
    hostname: str = ""


class NetworkPlace(Struct, frozen=True, kw_only=True):
    """A service's presence on a network, with its aliases there."""

    network_id: NetworkId
    aliases: tuple[str, ...] = ()


class ServiceEndpoints(Struct, frozen=True, kw_only=True):
    """A service's ports and addresses, and its healthy tasks (`endpoints`), by task id. `others`
    are live tasks on its networks that don't serve, since they start or are draining: they get no
    new connections, but can be reached by their address. `router_labels` are the labels that
    Traefik reads, and `routed` the tasks' ports that it connects to. `stack` is the name of its
    stack, if it belongs to one. `created_ns` and `claims` are the service's, if it has labels for
    Traefik."""

    service_id: ServiceId
    name: str
    ports: tuple[Port, ...] = ()
    endpoints: tuple[Endpoint, ...] = ()
    endpoint_mode: EndpointMode = EndpointMode.VIP
    exposed: tuple[ExposedPort, ...] = ()
    networks: tuple[NetworkPlace, ...] = ()
    vips: tuple[Vip, ...] = ()
    others: tuple[Endpoint, ...] = ()
    router_labels: Pairs = ()
    routed: tuple[int, ...] = ()
    stack: str = ""
    created_ns: int = 0
    claims: tuple[Claim, ...] = ()


class NetworkEntry(Struct, frozen=True, kw_only=True):
    """A network with an allocated subnet, and those that it has got since."""

    network_id: NetworkId
    name: str
    vni: int
    subnet: str
    gateway: str = ""
    is_internal: bool = False
    is_ingress: bool = False
    is_encrypted: bool = False
    more_subnets: tuple[str, ...] = ()

    @property
    def subnets(self) -> tuple[str, ...]:
        """All of its subnets, the oldest first."""
        return (self.subnet, *self.more_subnets)


class NodeEntry(Struct, frozen=True, kw_only=True):
    """A node with a netproxy: its address in the underlay, and its own on the ingress network; its
    public WireGuard key, if it can encrypt. `service_ports` are those that an operator has given to
    services, though other programs had them."""

    node_id: NodeId
    name: str = ""
    address: str = ""
    ingress_address: str = ""
    wireguard_key: str = ""
    service_ports: tuple[int, ...] = ()


class NetworkQuestion(Struct, frozen=True, kw_only=True):
    """Requests a node's view of the network, or how `name` resolves for its task `task_id`. The
    answer is a `Diagnosis`, which is empty for `is_ping`: a manager only checks whether the
    netproxy answers."""

    id: str
    name: str = ""
    task_id: TaskId | None = None
    is_ping: bool = False


class Probe(Struct, frozen=True, kw_only=True):
    """One endpoint and the result of connecting to it: `latency_ns` or an `error`. Both are absent
    if the service names no port to connect to."""

    task_id: TaskId
    node_id: NodeId
    address: str
    latency_ns: int | None = None
    error: str = ""


class NameAnswer(Struct, frozen=True, kw_only=True):
    """The addresses of a name for one task: `kind` is "vip", "tasks" or "unknown". `sharing` are
    further services that have the name, and whose addresses are among these."""

    name: str
    kind: str
    network: str = ""
    service: str = ""
    addresses: tuple[str, ...] = ()
    probes: tuple[Probe, ...] = ()
    why: str = ""
    sharing: tuple[str, ...] = ()


class Diagnosis(Struct, frozen=True, kw_only=True):
    """One node's view of the network. `problems` are settings that its netproxy couldn't apply;
    `differences` are where the kernel or its workers deviate from what it applied."""

    question_id: str
    node_id: NodeId
    plane: str = ""
    held_version: int = 0
    applied_version: int = 0
    problems: tuple[str, ...] = ()
    differences: tuple[str, ...] = ()
    facts: tuple[str, ...] = ()
    answer: NameAnswer | None = None


class RouterCertificate(Struct, frozen=True, kw_only=True):
    """A certificate with its chain, and its private key (PEM)."""

    chain: str
    key: str

    def __repr__(self) -> str:
        """Everything but the key: objects get into logs and errors."""
        return shielded(self, "key")


class RouterFiles(Struct, frozen=True, kw_only=True):
    """Files of a node's ingress router, besides its services. `challenges` are the answers that
    certificate authorities expect, by token; `ports` are the router's for HTTP and HTTPS. Without
    `is_here`, the node has no router any more."""

    certificates: tuple[RouterCertificate, ...] = ()
    challenges: Pairs = ()
    is_here: bool = True
    ports: tuple[int, ...] = ()


class LostNodes(Struct, frozen=True, kw_only=True):
    """All nodes whose agents send no heartbeats any more. Their machines may be alive."""

    node_ids: tuple[NodeId, ...] = ()


class EndpointUpdate(Struct, frozen=True, kw_only=True):
    """One step of the stream, or the whole state with `is_complete`. A step may come in several
    frames, all but the last with `is_partial`. An empty update only advances the version. One with
    a `question`, with `managers` (the control addresses of all managers), with `router` (only for
    nodes with an ingress router) or with `lost` has no other content, and doesn't advance it."""

    from_version: int
    version: int
    is_complete: bool = False
    is_partial: bool = False
    services: tuple[ServiceEndpoints, ...] = ()
    removed_services: tuple[ServiceId, ...] = ()
    nodes: tuple[NodeEntry, ...] = ()
    removed_nodes: tuple[NodeId, ...] = ()
    networks: tuple[NetworkEntry, ...] = ()
    removed_networks: tuple[NetworkId, ...] = ()
    question: NetworkQuestion | None = None
    managers: tuple[str, ...] = ()
    router: RouterFiles | None = None
    lost: LostNodes | None = None


class FollowRequest(Struct, frozen=True, kw_only=True):
    """The netproxy's first message. `applied_version` 0 requests a complete update; `instance_id`
    is new at each start. `has_labels`: it holds labels for the ingress router, which are only for
    nodes where one runs. `address` is its machine's IP address."""

    format: int
    cluster_id: ClusterId
    node_id: NodeId
    applied_version: int = 0
    instance_id: str = ""
    has_labels: bool = False
    address: str = ""


class NetproxyApplied(Struct, frozen=True, kw_only=True):
    """Everything up to `version` is applied on this node, except for `errors`. Each begins with the
    name of its service, or with "published ports", and a colon; others are about the node."""

    version: int
    errors: tuple[str, ...] = ()


class NetproxyMessage(Struct, frozen=True, kw_only=True):
    """A frame from the netproxy: one of these."""

    follow: FollowRequest | None = None
    applied: NetproxyApplied | None = None
    diagnosis: Diagnosis | None = None


def is_serving(task: Task) -> bool:
    """Whether new connections may go to this task."""
    return (
        task.desired_state is DesiredState.RUNNING
        and task.status.state is TaskState.RUNNING
        and task.status.is_healthy
        and task.node_id is not None
        and task.lost_ns is None
    )


def is_placed(task: Task) -> bool:
    """Whether a task is on a node and may have a process there."""
    return task.node_id is not None and not task.is_terminal


def project_service(
    service: Service,
    tasks: Iterable[Task],
    networks: Iterable[NetworkPlace],
    hostname: Callable[[Task], str] = lambda task: "",
    stack: str = "",
) -> ServiceEndpoints | None:
    """The endpoints of one service on these networks, with the name of its stack; `hostname` says
    what it calls a container. None for one that has neither ports nor networks, and for one that is
    being removed once no task of it is left."""
    on_networks, routing = tuple(networks), routing_of(service.spec)
    if not (service.is_removing or service.ports or on_networks or routing.labels):
        return None
    placed = sorted((t for t in tasks if is_placed(t)), key=lambda t: t.id)
    if service.is_removing:
        others = tuple(_endpoint(t) for t in placed if t.attachments)
        if not others:
            return None
        return ServiceEndpoints(service_id=service.id, name=service.name, others=others)
    return ServiceEndpoints(
        service_id=service.id,
        name=service.name,
        ports=service.ports or (),
        endpoints=tuple(_endpoint(t, hostname(t)) for t in placed if is_serving(t)),
        endpoint_mode=service.spec.endpoint_mode,
        exposed=service.spec.exposed,
        networks=on_networks,
        vips=service.vips,
        others=tuple(_endpoint(t) for t in placed if t.attachments and not is_serving(t)),
        router_labels=routing.labels,
        routed=routing.ports,
        stack=stack,
        created_ns=service.created_ns if routing.labels else 0,
        claims=service.claims,
    )


def _endpoint(task: Task, hostname: str = "") -> Endpoint:
    assert task.node_id is not None
    return Endpoint(
        task_id=task.id,
        node_id=task.node_id,
        address=task.address,
        attachments=task.attachments,
        name=task.name,
        hostname=hostname,
    )


def project_network(network: Network) -> NetworkEntry | None:
    """A network's entry; None for one that the allocator hasn't come to yet."""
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
        is_encrypted=network.spec.is_encrypted,
        more_subnets=network.more_subnets,
    )


def project_node(node: Node) -> NodeEntry | None:
    """A node's entry; None for a node without a netproxy."""
    description = node.description
    if not description.has_netproxy:
        return None
    return NodeEntry(
        node_id=node.id,
        name=node.name,
        address=description.ip_address,
        ingress_address=node.ingress_address,
        wireguard_key=lookup(description.notes, WIREGUARD_KEY_NOTE) or "",
        service_ports=service_ports(node),
    )


def service_ports(node: Node) -> tuple[int, ...]:
    """The ports that a node's operator has given to services, though other programs had them."""
    words = (lookup(node.labels, SERVICE_PORTS) or "").replace(" ", "").split(",")
    return tuple(
        int(word) for word in words if word.isascii() and word.isdigit() and len(word) <= 5
    )
