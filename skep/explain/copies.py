"""Describes the copies of volumes that are lost, diverged, unknown or retained."""

from __future__ import annotations

from collections.abc import Mapping

from skep.domain.rows.copies import RetainedCopy
from skep.domain.rows.ledger import Copy, CopyCondition
from skep.domain.rows.objects import Volume
from skep.explain.text import data_size, format_time, short_id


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


def list_retained(volume: Volume) -> list[RetainedCopy]:
    """Return the retained copies that users can select, oldest first."""
    return [
        copy
        for copy in sorted(volume.ledger.retained, key=lambda copy: copy.retained_at_ns)
        if copy.is_available and (copy.id or not volume.ledger.is_usable_on(copy.node_id))
    ]


def name_copy(copy: RetainedCopy, node_name: str) -> str:
    """Return the value of `--retained` that selects a copy."""
    return short_id(copy.id) or node_name


def describe_copy(copy: RetainedCopy, node_name: str) -> str:
    """Return a text such as "5c1f0e7a92bd on w1 (20.1 MiB, expires 2026-02-03 12:00:00)"."""
    name = f"{short_id(copy.id)} on {node_name}" if copy.id else f"old copy on {node_name}"
    details = ["incomplete"] if copy.is_partial else []
    details.append("size unknown" if copy.size_bytes is None else data_size(copy.size_bytes))
    if copy.expires_at_ns is not None:
        details.append(f"expires {format_time(copy.expires_at_ns)}")
    else:
        details.append("never expires" if copy.remaining_ns is None else "expiry suspended")
    return f"{name} ({', '.join(details)})"


def advise_use(volume: str, copy: RetainedCopy, node_name: str) -> str:
    """Return the command that restores a copy, or that exports it if it is incomplete."""
    selection = f"--retained {name_copy(copy, node_name)}"
    if copy.is_partial:
        return f"to salvage its files: skep volume export {volume} FILE {selection}"
    return f"to bring it back: skep backup restore {volume} {selection}"


def advise_deletion(volume: str, ref: str) -> str:
    """Return the command that deletes the copy that `ref` selects."""
    return f"to delete it: skep volume rm {volume} --retained {ref}"


def describe_commands(volume: str, copy: RetainedCopy, node_name: str) -> str:
    """Return the commands that restore and delete a copy."""
    deletion = advise_deletion(volume, name_copy(copy, node_name))
    return f"{advise_use(volume, copy, node_name)}\n{deletion}"
