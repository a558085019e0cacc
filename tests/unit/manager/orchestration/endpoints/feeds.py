"""An endpoint feed with its database, a minimal netproxy, and rows for both."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from skep.api import codec
from skep.domain.base import NetworkId, NodeId, ServiceId, replace
from skep.domain.messages.endpoints import (
    Endpoint,
    EndpointUpdate,
    NetworkAttachment,
    NetworkEntry,
    NodeEntry,
    ServiceEndpoints,
    project_network,
    project_node,
)
from skep.domain.rows.nodes import Node, NodeDescription
from skep.domain.rows.objects import (
    Attachment,
    Network,
    Object,
    Service,
)
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import NetworkSpec, NetworkUse, Port
from skep.manager.database.store.core.command import (
    Database,
    WireChange,
    encode_command,
    encode_row,
)
from skep.manager.orchestration.endpoints.core.feed import Audience, EndpointFeed, Recipient
from skep.manager.orchestration.endpoints.core.projection import project_service
from tests.unit.manager.build import node, service, task

PORTS = (Port(target=80, published=8080),)
WEB = service("s1", "web", ports=PORTS)


ON_NET1 = (Attachment(network_id=NetworkId("net1"), address="10.0.0.7"),)


def network(number: int, vni: int | None) -> Network:
    name = f"net{number}"
    return Network(id=NetworkId(name), name=name, spec=NetworkSpec(name=name), vni=vni)


def on_networks(row: Service, *names: str) -> Service:
    uses = tuple(NetworkUse(network=name) for name in names)
    return replace(row, spec=replace(row.spec, task=replace(row.spec.task, networks=uses)))


def node_at(name: str, address: str) -> Node:
    """Return a node that has a netproxy if `address` is not empty."""
    plane = "kernel" if address else ""
    return node(name, description=NodeDescription(hostname=name, address=address, plane=plane))


def serving_task(id_: str, service_id: str = "s1", **changes: Any) -> Object:
    return task(
        id_,
        TaskState.RUNNING,
        **{
            "service_id": ServiceId(service_id),
            "node_id": NodeId("n1"),
            "address": f"addr-{id_}",
            **changes,
        },
    )


EndpointState = tuple[
    dict[ServiceId, ServiceEndpoints], dict[NodeId, NodeEntry], dict[NetworkId, NetworkEntry]
]


@dataclass
class Follower:
    """A minimal netproxy that applies endpoint updates."""

    version: int = 0
    services: dict[ServiceId, ServiceEndpoints] = field(default_factory=dict)
    nodes: dict[NodeId, NodeEntry] = field(default_factory=dict)
    networks: dict[NetworkId, NetworkEntry] = field(default_factory=dict)

    @property
    def state(self) -> EndpointState:
        return self.services, self.nodes, self.networks

    def apply(self, frames: list[EndpointUpdate]) -> None:
        assert [frame.is_partial for frame in frames] == [True] * (len(frames) - 1) + [False]
        assert len({(f.version, f.from_version, f.is_complete) for f in frames}) == 1
        if frames[0].is_complete:
            self.services, self.nodes, self.networks = {}, {}, {}
        else:
            assert frames[0].from_version == self.version
        for frame in frames:
            for service_id in frame.removed_services:
                self.services.pop(service_id, None)
            for node_id in frame.removed_nodes:
                self.nodes.pop(node_id, None)
            for network_id in frame.removed_networks:
                self.networks.pop(network_id, None)
            self.networks |= {entry.network_id: entry for entry in frame.networks}
            self.services |= {entry.service_id: entry for entry in frame.services}
            self.nodes |= {entry.node_id: entry for entry in frame.nodes}
            for item in frame.changes:
                self.services[item.service_id] = item.apply_to(self.services[item.service_id])
        self.version = frames[0].version


def visible_part(
    service: ServiceEndpoints, local_networks: set[NetworkId]
) -> ServiceEndpoints | None:
    """Return the part of a service that is visible to a node with tasks on `local_networks`."""
    attachments = tuple(item for item in service.networks if item.network_id in local_networks)

    def filter_attachments(endpoints: tuple[Endpoint, ...]) -> tuple[Endpoint, ...]:
        return tuple(
            replace(
                e, attachments=tuple(a for a in e.attachments if a.network_id in local_networks)
            )
            for e in endpoints
        )

    endpoints, others = (
        filter_attachments(service.endpoints),
        filter_attachments(service.inactive_endpoints),
    )
    if not (service.ports or attachments or any(item.attachments for item in endpoints + others)):
        return None
    others = tuple(item for item in others if item.attachments)
    return replace(service, networks=attachments, endpoints=endpoints, inactive_endpoints=others)


class Manager:
    """A database and its endpoint feed."""

    def __init__(self) -> None:
        self.database = Database()
        self.feed = EndpointFeed()
        self.feed.reset(self.database.tables, 0)

    def commit(self, *changes: Object | WireChange) -> Audience:
        wires = [c if isinstance(c, WireChange) else encode_row(c) for c in changes]
        version = self.database.version + 1
        applied = self.database.apply(version, encode_command(version, wires))
        return self.feed.apply(self.database.tables, applied, version)

    def restart(self) -> None:
        self.feed = EndpointFeed()
        self.feed.reset(self.database.tables, self.database.version)

    def since(
        self, version: int, node: str = "n1", *, accepts_changes: bool = False
    ) -> list[EndpointUpdate]:
        """Return the updates since `version`, or a keepalive."""
        has_router = node in self.feed.routers.nodes
        recipient = Recipient(NodeId(node), has_router, accepts_changes)
        frames = self.feed.update_since(version, recipient)
        keepalive = EndpointUpdate(from_version=version, version=self.feed.version)
        return [codec.decode(EndpointUpdate, frame) for frame in frames] or [keepalive]

    def expected_state(self) -> EndpointState:
        """Return the state that node n1 should have."""
        tables = self.database.tables
        local_networks = {
            a.network_id for task in tables.tasks_of_node("n1") for a in task.attachments
        }
        ids = {row.name: row.id for row in tables.all(Network) if row.vni is not None}
        services = {}
        for row in tables.all(Service):
            attachments = [
                NetworkAttachment(network_id=ids[use.network], aliases=use.aliases)
                for use in row.spec.task.networks
                if use.network in ids
            ]
            projected = project_service(row, tables.tasks_of_service(row.id), attachments)
            if projected and (visible := visible_part(projected, local_networks)):
                services[row.id] = visible
        nodes = {row.id: entry for row in tables.all(Node) if (entry := project_node(row))}
        networks = {
            row.id: e
            for row in tables.all(Network)
            if row.id in local_networks and (e := project_network(row))
        }
        return services, nodes, networks
