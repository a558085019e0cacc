"""Decides which of the devices that a worker reports, or has reported, its node offers."""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.devices import NVIDIA_GPU
from skep.domain.rows.nodes import Availability, Node, NodeDescription, share_engine
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.dispatcher.core.descriptions import sanitize_description

_NO_SPECIFICATION = (
    "the engine has no CDI specification for it; generate one or, to stop counting the node's "
    "GPUs, drain the node and run systemctl restart skep-agent on it"
)


def with_counted_gpus(node: Node, new: NodeDescription) -> NodeDescription:
    """Keep a node's NVIDIA GPUs as missing, if it would otherwise fall back to NVIDIA's hook.

    An agent can start before the specification is generated. The hook would then give the same
    card to every task that reserves one.
    """
    inventory = new.inventory
    is_counted = any(device.kind == NVIDIA_GPU for device in inventory.devices)
    if is_counted or not inventory.has_gpu_hook or node.availability is Availability.DRAIN:
        return new
    missing = [
        replace(device, problem=_NO_SPECIFICATION)
        for device in node.description.inventory.devices
        if device.kind == NVIDIA_GPU
    ]
    if not missing:
        return new
    inventory = replace(inventory, devices=(*inventory.devices, *missing))
    return sanitize_description(replace(new, inventory=inventory))


def without_shared_devices(view: View, node: Node) -> Node:
    """Leave the devices of an engine to one node, if several use it as in a local cluster."""
    inventory = node.description.inventory
    for other in view.all(Node) if inventory.devices else ():
        if (
            other.id != node.id
            and other.description.inventory.devices
            and share_engine(node, other)
        ):
            warning = f"the devices of this node's engine are assigned through node {other.name}"
            inventory = replace(inventory, devices=(), has_gpu_hook=False, warnings=(warning,))
            return replace(node, description=replace(node.description, inventory=inventory))
    return node
