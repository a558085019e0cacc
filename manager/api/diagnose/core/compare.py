"""Merges the netproxies' diagnoses and describes the differences between nodes."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from skep.domain.base import NodeId, pairs
from skep.domain.messages.control import DiagnoseNetworkResponse
from skep.domain.messages.endpoints import Diagnosis
from skep.domain.rows.nodes import Node


def merge_responses(parts: Iterable[DiagnoseNetworkResponse]) -> DiagnoseNetworkResponse:
    """Merge the responses of several managers.

    A netproxy that moved from one manager to another is counted once. It is considered unresponsive
    only if no manager got a response from it.
    """
    version = 0
    diagnoses: dict[NodeId, Diagnosis] = {}
    silent: dict[str, str] = {}
    for part in parts:
        version = max(version, part.version)
        for diagnosis in part.diagnoses:
            previous = diagnoses.get(diagnosis.node_id)
            if previous is None or previous.held_version < diagnosis.held_version:
                diagnoses[diagnosis.node_id] = diagnosis
        silent.update(part.unresponsive)
    return DiagnoseNetworkResponse(
        version=version,
        diagnoses=tuple(diagnoses.values()),
        unresponsive=pairs(silent),
    )


def compare_nodes(
    response: DiagnoseNetworkResponse, nodes: Mapping[NodeId, Node], feed_version: int
) -> DiagnoseNetworkResponse:
    """Sort the diagnoses by node name and describe the differences between nodes.

    Args:
        response: Merged responses of all managers.
        nodes: Nodes that were expected to respond.
        feed_version: Store version at which the endpoints last changed.
    """
    responded = {diagnosis.node_id for diagnosis in response.diagnoses}
    silent = {
        node.name: _unresponsive_reason(node, dict(response.unresponsive))
        for node in nodes.values()
        if node.description.has_netproxy and node.id not in responded
    }
    names = {
        item.node_id: nodes[item.node_id].name if item.node_id in nodes else item.node_id
        for item in response.diagnoses
    }
    ordered = sorted(response.diagnoses, key=lambda item: names[item.node_id])
    differences = [
        text for item in ordered for text in _differences(names[item.node_id], item, feed_version)
    ]
    planes = {diagnosis.plane for diagnosis in ordered}
    if len(planes) > 1:
        differences.append(
            f"nodes use different data planes ({', '.join(sorted(planes))}): tasks on one data "
            "plane cannot reach tasks on another"
        )
    return DiagnoseNetworkResponse(
        version=response.version,
        diagnoses=tuple(ordered),
        unresponsive=pairs(silent),
        differences=tuple(differences),
    )


def _differences(name: str, diagnosis: Diagnosis, feed_version: int) -> list[str]:
    differences = []
    if diagnosis.held_version < feed_version:
        differences.append(
            f"{name}: received version {diagnosis.held_version}, but the endpoints changed at "
            f"version {feed_version}"
        )
    if diagnosis.applied_version < diagnosis.held_version:
        differences.append(
            f"{name}: received version {diagnosis.held_version}, but applied version "
            f"{diagnosis.applied_version}"
        )
    return differences


def _unresponsive_reason(node: Node, reasons: Mapping[str, str]) -> str:
    if not node.is_responsive:
        return f"the node is {node.status}"
    return reasons.get(node.name, "its netproxy is not connected to any manager")
