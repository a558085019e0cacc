"""The networks, tasks and service from which tests plan a node's kernel state."""

from __future__ import annotations

from skep.domain.base import NetworkId, NodeId, ServiceId, TaskId
from skep.domain.messages.endpoints import (
    Endpoint,
    NetworkAttachment,
    NetworkEntry,
    ServiceEndpoints,
)
from skep.domain.rows.objects import Attachment, Vip
from skep.domain.spec.service import Port

HERE, THERE = NodeId("here"), NodeId("there")
APP, INGRESS = NetworkId("app"), NetworkId("ingress")
NETWORKS = {
    APP: NetworkEntry(
        network_id=APP, name="app", vni=4098, subnet="10.0.1.0/24", gateway="10.0.1.1"
    ),
    INGRESS: NetworkEntry(
        network_id=INGRESS, name="ingress", vni=4097, subnet="10.255.0.0/16", is_ingress=True
    ),
}
SECRET = NetworkEntry(
    network_id=NetworkId("secret"),
    name="secret",
    vni=4099,
    subnet="10.0.9.0/24",
    is_encrypted=True,
)


def task(number: int, node_id: NodeId) -> Endpoint:
    """Return task t<n>, with 10.0.1.<n> on the app network and 10.255.1.<n> on the ingress one."""
    return Endpoint(
        task_id=TaskId(f"t{number}"),
        node_id=node_id,
        address=f"127.32.16.{number}",
        attachments=(
            Attachment(network_id=APP, address=f"10.0.1.{number}"),
            Attachment(network_id=INGRESS, address=f"10.255.1.{number}"),
        ),
        name=f"web.{number}",
    )


WEB = ServiceEndpoints(
    service_id=ServiceId("web"),
    name="web",
    ports=(Port(target=80, published=8080),),
    endpoints=(task(11, HERE), task(12, THERE)),
    networks=(NetworkAttachment(network_id=APP),),
    vips=(Vip(network_id=APP, index=1, address="10.0.1.2"),),
)
