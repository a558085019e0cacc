"""Decides what a node has in place of a lost volume, before a user's choice is accepted.

Reports lag behind the disk, and a user may have just copied the files, so the node is probed.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType

from skep.domain.base import NodeId
from skep.domain.messages.paths import HostPathState, PathResponse
from skep.domain.rows.ledger import Copy
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Volume
from skep.errors import CallError, Code
from skep.explain.copies import name_storage
from skep.explain.retained import advise_use

Findings = Mapping[tuple[NodeId, str], HostPathState]
"""What nodes have under the name of a volume or host path. A node that did not respond has none."""

NO_FINDINGS: Findings = MappingProxyType({})


def read_findings(node_id: NodeId, names: list[str], response: PathResponse) -> Findings:
    """Return what a node has found. The request lists the host paths in the order of `names`."""
    paths = (name for name in names if name.startswith("/"))
    states = {path: status.state for path, status in zip(paths, response.statuses, strict=False)}
    for name in (name for name in names if not name.startswith("/")):
        copies = [copy for copy in response.volumes if copy.name == name]
        if not all(copy.is_empty for copy in copies):
            states[name] = HostPathState.CONTENT
        elif not response.unavailable_engines:
            states[name] = HostPathState.EMPTY if copies else HostPathState.MISSING
    return {(node_id, name): state for name, state in states.items()}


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


def why_unusable(findings: Findings, volume: Volume, lost: Copy, node: Node | None) -> str:
    """Return why the slots of a lost copy cannot continue with a node's files, or ""."""
    if node is None:
        return "specify the node that has the files with --node"
    ledger, subject = volume.ledger, name_storage(volume.name)
    if (old := ledger.old_copy_on(node.id)) and old.is_partial:
        advice = advise_use(volume.name, old, node.name)
        return f"node {node.name} has only an incomplete copy from a failed move; {advice}"
    waiting = {binding.service_name for binding in lost.bindings}
    for at in () if volume.is_bind else ledger.bound:
        is_other = at.node_id == node.id and at.copy.node_name != lost.node_name
        if is_other and at.service_name in waiting and not at.is_read_only:
            owner = f"{at.service_name}.{at.slot}"
            return f"the files on node {node.name} belong to another replica, {owner}"
    state = findings.get((node.id, volume.name), HostPathState.UNKNOWN)
    if state is HostPathState.UNKNOWN:
        if volume.is_bind and node.is_responsive:
            # An engine may be able to mount a path that the agent cannot inspect.
            return ""
        return f"node {node.name} could not inspect {subject}, so try again"
    # The application may not have written anything to its copy.
    known = (*ledger.survivors, *([lost] if lost.is_stale or volume.is_bind else []))
    is_own = state is HostPathState.EMPTY and any(copy.node_id == node.id for copy in known)
    has_files = is_own or state is HostPathState.CONTENT
    return "" if has_files else f"node {node.name} has no files in {subject}"
