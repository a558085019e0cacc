"""The `skep.v1.Netproxy` service, which the node's worker calls."""

from __future__ import annotations

from skep.api import codec
from skep.domain.base import NodeId
from skep.domain.messages.attach import (
    AttachmentResult,
    AttachRequest,
    CheckBusyRequest,
    DetachRequest,
    HoldTasksRequest,
)
from skep.domain.rows.datapaths import CheckPathsRequest
from skep.netproxy.core.dataplane import Dataplane
from skep.netproxy.network.node import NodeNetwork
from skep.runtime.env import Service

SERVICE = "skep.v1.Netproxy"


def worker_calls(network: NodeNetwork, node_id: NodeId, plane: Dataplane) -> Service:
    """Return the handlers of the `skep.v1.Netproxy` service for this node."""

    async def attach(data: bytes) -> bytes:
        return codec.encode(await network.attach(codec.decode(AttachRequest, data)))

    async def detach(data: bytes) -> bytes:
        await network.detach((codec.decode(DetachRequest, data).task_id,))
        return codec.encode(AttachmentResult(node_id=node_id))

    async def hold(data: bytes) -> bytes:
        unknown = await network.hold(codec.decode(HoldTasksRequest, data).task_ids)
        return codec.encode(AttachmentResult(node_id=node_id, unknown=unknown))

    async def busy(data: bytes) -> bytes:
        task = codec.decode(CheckBusyRequest, data)
        callers = network.callers_of(task.task_id)
        return codec.encode(await plane.check_busy(task.task_id, task.address, callers))

    async def check_paths(data: bytes) -> bytes:
        codec.decode(CheckPathsRequest, data)
        return codec.encode(await network.paths.check())

    calls = {
        "CheckPaths": check_paths,
        "Attach": attach,
        "Detach": detach,
        "HoldTasks": hold,
        "CheckBusy": busy,
    }
    return Service({f"{SERVICE}/{name}": call for name, call in calls.items()})
