"""Describes copies of volumes that a node no longer has, or has in two directories."""

from __future__ import annotations

from skep.domain.rows.copies import LossCause, RecordedCopy
from skep.domain.rows.objects import LostVolume, Volume


def name_storage(name: str) -> str:
    """Return "volume NAME" or "bind mount PATH"."""
    return f"{'bind mount' if name.startswith('/') else 'volume'} {name}"


def describe_lost(name: str, lost: LostVolume) -> str:
    """State what has happened to a slot's copy of a volume or host path."""
    subject, node = name_storage(name), lost.node_name
    if lost.cause is LossCause.MISSING:
        return f"{subject} is missing on node {node}"
    if lost.cause is LossCause.REPLACED:
        return f"{subject} on node {node} was replaced, and is not the copy that had the data"
    return f"{subject} was lost with node {node}" if node else f"{subject} awaits its recovery"


def advise_lost(name: str, lost: LostVolume, *, has_service: bool = True) -> str:
    """Explain how to continue after a node has reported that a copy is missing or replaced."""
    wait = "if its disk is not mounted, mount it, and the data is used again automatically"
    if has_service:
        return f"{wait}; otherwise, run 'skep service recover {lost.service_name}'"
    return (
        f"{wait}; otherwise, deploy {lost.service_name} again and recover it, or discard the "
        f"record with 'skep volume rm {name}'"
    )


def describe_diverged(volume: Volume, copy: RecordedCopy, node_name: str) -> str:
    """State where the live and the stale files of a diverged copy are."""
    return (
        f"the data of {name_storage(volume.name)} on node {node_name} is in "
        f"{copy.live_directory}, but a new task would use a stale copy in {copy.directory}"
    )


def advise_diverged(volume: Volume, copy: RecordedCopy, node_name: str) -> str:
    """Explain how an administrator resolves a diverged copy."""
    return f"to see the choices, run 'skep volume recover {volume.name} --node {node_name}'"
