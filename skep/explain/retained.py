"""Describes retained copies, and the commands that restore and delete them."""

from __future__ import annotations

from skep.domain.rows.copies import RetainedCopy
from skep.domain.rows.objects import Volume
from skep.explain.text import data_size, format_time, short_id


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
