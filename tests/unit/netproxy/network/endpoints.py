"""A service whose tasks are spread over three nodes and two networks."""

from __future__ import annotations

from skep.domain.base import NetworkId, NodeId, ServiceId, TaskId
from skep.domain.messages.endpoints import Endpoint, ServiceEndpoints
from skep.domain.rows.objects import Attachment

APP, BACK, INGRESS = NetworkId("app"), NetworkId("back"), NetworkId("ingress")
ME, N2, N3 = NodeId("n1"), NodeId("n2"), NodeId("n3")


def task(name: str, node_id: NodeId, **addresses: str) -> Endpoint:
    network_ids = {"app": APP, "back": BACK}
    attachments = tuple(
        Attachment(network_id=network_ids[n], address=a) for n, a in addresses.items()
    )
    return Endpoint(task_id=TaskId(name), node_id=node_id, address="", attachments=attachments)


WEB = ServiceEndpoints(
    service_id=ServiceId("web"),
    name="web",
    endpoints=(task("t1", N2, app="10.0.1.4"), task("t2", N3, app="10.0.1.5")),
    inactive_endpoints=(task("t3", N2, app="10.0.1.6", back="10.0.2.6"),),
)
