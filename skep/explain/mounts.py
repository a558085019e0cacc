"""Describes mounts from a stack's project directory."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from skep.domain.messages.control import MountOutcome
from skep.domain.options.items import format_mount
from skep.domain.project import display
from skep.domain.spec.storage import Mount, MountKind


def mount_notes(outcomes: Iterable[MountOutcome]) -> Iterator[str]:
    """Yield what each project path becomes in a deploy, and any warning about it."""
    for outcome in outcomes:
        yield f"{display(outcome.path)}: {outcome.summary}"
        if outcome.warning:
            yield f"warning: {outcome.warning}"


def describe_mount(mount: Mount) -> str:
    """Format a mount for a comparison, with its project path and the version of its content."""
    project = mount.project
    if project is None:
        return format_mount(mount)
    version = f" ({project.content[0].id})" if project.content else ""
    if mount.kind is MountKind.TMPFS:
        return f"read-only copy of {display(project.path)}{version or ' (new content)'}"
    return f"{format_mount(mount)} for {display(project.path)}{version}"
