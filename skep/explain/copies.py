"""Describes copies of volumes that a node no longer has, has twice, or should not have."""

from __future__ import annotations

from collections.abc import Mapping

from skep.domain.rows.ledger import Copy, CopyCondition
from skep.domain.rows.objects import Volume


def name_storage(name: str) -> str:
    """Return "volume NAME" or "bind mount PATH"."""
    return f"{'bind mount' if name.startswith('/') else 'volume'} {name}"


def describe_state(volume: Volume, names: Mapping[str, str]) -> str:
    """Return what is unusual about a volume, or "". `names` maps node IDs to names."""
    if volume.lock:
        return f"being {volume.lock.activity}"
    nodes = ", ".join(names.get(node, node) for node in volume.ledger.partial_nodes)
    states = [f"partly restored on {nodes}"] if nodes else []
    diverged = (copy.node_id for copy in volume.ledger.diverged)
    states += (f"directory changed on {names.get(node, node)}" for node in diverged)
    states += (f"unknown copy on {names.get(c.node_id, c.node_id)}" for c in volume.ledger.unknown)
    return ", ".join(states)


def describe_lost(name: str, lost: Copy) -> str:
    """State what has happened to a slot's copy of a volume or host path."""
    subject, node = name_storage(name), lost.node_name
    if lost.condition is CopyCondition.MISSING:
        return f"{subject} is missing on node {node}"
    if lost.condition is CopyCondition.REPLACED and name.startswith("/"):
        return f"a disk that held files of {subject} is not mounted on node {node}"
    if lost.condition is CopyCondition.REPLACED:
        return f"{subject} on node {node} was replaced, and is not the copy that had the data"
    if lost.condition is CopyCondition.OUTDATED:
        return f"{subject} on node {node} was reverted, and is missing its latest writes"
    if lost.condition is CopyCondition.MOVED:
        return (
            f"{subject} was moved from node {node} to node {lost.moved_to}, which the managers "
            "have no record of"
        )
    return (
        f"{subject} was lost with node {node}"
        if node
        else f"{subject} predates the cluster restore"
    )


def describe_diverged(volume: Volume, copy: Copy, node_name: str) -> str:
    """State where the live and the stale files of a diverged copy are."""
    subject = f"{name_storage(volume.display_name)} on node {node_name}"
    if copy.live_directory == copy.directory:
        return (
            f"the directory {copy.directory} of {subject} was removed, replaced or mounted over "
            "while a task was writing to it"
        )
    return (
        f"the data of {subject} is in {copy.live_directory}, but a new task would use a stale copy "
        f"in {copy.directory}"
    )
