"""Decides what a node has in place of a lost volume, before a user's choice is accepted.

Reports lag behind the disk, and a user may have just copied the files, so the node is probed.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType

from skep.domain.base import NodeId, Struct
from skep.domain.messages.files import RenewVolumeRequest
from skep.domain.messages.paths import HostPathState, PathResponse
from skep.domain.messages.restores import RecoverServiceRequest
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Volume
from skep.errors import CallError, Code
from skep.explain.copies import name_storage
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.workloads.resources.core.find import find

Findings = Mapping[tuple[NodeId, str], HostPathState]
"""What nodes have under the name of a volume or host path. A node that did not respond has none."""

NO_FINDINGS: Findings = MappingProxyType({})
_ABSENT = (HostPathState.MISSING, HostPathState.VANISHED)


def list_probes(view: View, request: Struct) -> dict[NodeId, list[str]]:
    """Return the names to look for on each node. Raises CallError for an unknown reference."""
    if isinstance(request, RenewVolumeRequest):
        volumes = [find(view, Volume, request.ref)]
    elif isinstance(request, RecoverServiceRequest):
        volumes = [row for name in set(request.empty) if (row := view.named(Volume, name))]
    else:
        return {}
    probes: dict[NodeId, list[str]] = {}
    for volume in sorted(volumes, key=lambda row: row.name):
        selected = (
            [find(view, Node, request.node).id] if request.node and volume.ledger.losses else []
        )
        for node_id in selected or list_loss_nodes(volume):
            probes.setdefault(node_id, []).append(volume.name)
    return probes


def list_loss_nodes(volume: Volume) -> list[NodeId]:
    """Return the nodes that have reported their copy as missing or replaced."""
    return sorted({lost.node_id for lost in volume.ledger.losses if lost.is_reported_lost})


def read_findings(node_id: NodeId, names: list[str], response: PathResponse) -> Findings:
    """Return what a node has found. The request lists the host paths in the order of `names`."""
    paths = (name for name in names if name.startswith("/"))
    states = {}
    for path, status in zip(paths, response.statuses, strict=False):
        has_vanished = status.problem is not None and status.state is HostPathState.MISSING
        states[path] = HostPathState.VANISHED if has_vanished else status.state
    for name in (name for name in names if not name.startswith("/")):
        copies = [copy for copy in response.volumes if copy.name == name]
        if not all(copy.is_empty for copy in copies):
            states[name] = HostPathState.CONTENT
        elif not response.unavailable_engines:
            states[name] = HostPathState.EMPTY if copies else HostPathState.MISSING
    return {(node_id, name): state for name, state in states.items()}


def may_have_files(findings: Findings, volume: Volume, node_id: NodeId) -> bool:
    """Return False only if a node has confirmed that it has no files under a volume's name."""
    return findings.get((node_id, volume.name)) not in (*_ABSENT, HostPathState.EMPTY)


def check_choice(
    view: View, volume: Volume, node: Node | None, findings: Findings, *, is_empty: bool
) -> None:
    """Raise CallError unless the slots would start with files, or without any, as requested."""
    if node is None:
        # The slots may be placed on these nodes again.
        for node_id in list_loss_nodes(volume):
            check_can_start_empty(findings, volume, find(view, Node, node_id))
    elif not is_empty:
        _check_has_files(findings, volume, node)
    elif (node.id, volume.name) in findings or list_loss_nodes(volume):
        check_can_start_empty(findings, volume, node)


def check_known_files(volume: Volume, node: Node) -> None:
    """Deny a deployer a node's files, unless they are known to be an earlier copy of the volume."""
    lost_ids = {lost.id for lost in volume.ledger.losses} - {""}
    is_own = any(
        copy.node_id == node.id and copy.id in lost_ids for copy in volume.ledger.survivors
    )
    is_old = (
        volume.ledger.old_copy_on(node.id) is not None and volume.ledger.unknown_on(node.id) is None
    )
    if volume.is_per_node and not (is_own or is_old or volume.ledger.is_usable_on(node.id)):
        raise CallError(
            Code.PERMISSION_DENIED,
            f"Skep does not know the files of {name_storage(volume.name)} on node {node.name}, so "
            "only admins can use them",
        )


def _check_has_files(findings: Findings, volume: Volume, node: Node) -> None:
    """Raise CallError if a node has no files with which a lost volume could continue."""
    subject = name_storage(volume.name)
    if not may_have_files(findings, volume, node.id):
        raise failed_precondition(
            f"node {node.name} has no files in {subject}; put them back, restore a backup, or "
            "start without data by using --empty"
        )
    is_known = findings.get((node.id, volume.name)) is HostPathState.CONTENT
    if not is_known and list_loss_nodes(volume):
        raise failed_precondition(f"node {node.name} could not inspect {subject}; try again")


def check_can_start_empty(findings: Findings, volume: Volume, node: Node) -> None:
    """Raise CallError unless a task that starts on a node now would find a lost volume empty."""
    name, state = volume.name, findings.get((node.id, volume.name), HostPathState.UNKNOWN)
    if state is HostPathState.UNKNOWN:
        problem = f"node {node.name} could not inspect {name_storage(name)}; try again"
    elif state is HostPathState.CONTENT:
        advice = "move them away"
        if not volume.is_bind:
            service = volume.ledger.losses[0].owner.service_name
            advice = f"set them aside with 'skep service recover {service} --empty'"
        problem = (
            f"node {node.name} has files in {name_storage(name)}; use them with --existing, or "
            + advice
        )
    elif state is HostPathState.VANISHED:
        problem = (
            f"{name} has disappeared from node {node.name}, and Skep does not create it again; "
            "mount its disk or create the directory and, if the tasks still wait, try again"
        )
    else:
        return
    raise failed_precondition(problem)
