"""Manages the lifetime of previews, which are removed with their volumes when they expire."""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.checks.service import check_allowances
from skep.domain.messages.control import DeployStackRequest
from skep.domain.rows.objects import Volume
from skep.domain.rows.stacks import Stack
from skep.errors import invalid_field
from skep.manager.database.rpc.errors import already_exists
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.volumes.copies import locked_reason
from skep.manager.workloads.resources.core.checks import find_removal_blocker
from skep.manager.workloads.resources.core.volume_users import VolumeMatcher
from skep.manager.workloads.resources.core.volumes import describe_usage
from skep.manager.workloads.stacks.core import removal


def check_request(request: DeployStackRequest) -> None:
    """Validate the `preview` field of a deploy. Raise Rejected if it is invalid."""
    preview = request.preview
    assert preview is not None, request.spec.name
    if request.lifetime_ns is None:
        raise invalid_field("lifetime_ns", "a preview requires a lifetime")
    if request.spec.name != f"{preview.stack}-{preview.name}":
        raise invalid_field("spec.name", "a preview stack must be named '<stack>-<preview>'")
    check_allowances(preview.allow, "preview.allow")


def check(view: View, old: Stack | None, request: DeployStackRequest) -> None:
    """Reject a preview that would take over another stack or a removed stack's data.

    Raises:
        CallError: The preview's name is taken.
        Rejected: The lifetime is not positive.
    """
    if request.lifetime_ns is None:
        return
    if request.lifetime_ns <= 0:
        raise invalid_field("lifetime_ns", "the preview's lifetime must be positive")
    if conflict := _find_conflict(view, old, request):
        raise already_exists(
            f"spec.name: {conflict}; choose another name for the preview", "spec.name"
        )


def _find_conflict(view: View, old: Stack | None, request: DeployStackRequest) -> str:
    if old is not None:
        return old.find_preview_conflict(request.preview)
    name = request.spec.name
    for volume in (row for row in view.all(Volume) if row.stack == name):
        is_usable = volume.is_stack_owned or volume.name.startswith(f"{name}_")
        if is_usable and not volume.is_expired and not volume.is_from_preview:
            return (
                f"volume {volume.name!r} holds the data of a removed stack, which the preview "
                "would use and then delete (if the data is not needed: skep volume rm "
                f"{volume.name})"
            )
    return ""


def extend_lifetime(tx: Transaction, stack: Stack, request: DeployStackRequest) -> Stack:
    """Return a newly deployed stack, with its expiry time reset if it is a preview.

    Volumes left by an earlier preview with the same name are unmarked, because the stack reuses
    them.
    """
    for volume in _volumes(tx, stack.name):
        if volume.is_expired or volume.is_from_preview:
            tx.update(replace(volume, is_expired=False, is_from_preview=False))
    if request.lifetime_ns is None:
        return stack
    stack = replace(stack, expires_at_ns=tx.now_ns + request.lifetime_ns, preview=request.preview)
    tx.update(stack)
    return stack


def mark_volumes(tx: Transaction, stack: Stack) -> None:
    """Mark a preview's volumes when the preview is removed. Do nothing for other stacks.

    A later preview with the same name may then reuse the marked volumes.
    """
    for volume in () if stack.expires_at_ns is None else _volumes(tx, stack.name):
        tx.update(replace(volume, is_from_preview=True))


def expire(tx: Transaction, stack: Stack) -> None:
    """Remove a preview if it has expired, and mark its volumes as expired."""
    if stack.expires_at_ns is None or stack.expires_at_ns > tx.now_ns:
        return
    for volume in _volumes(tx, stack.name):
        if not volume.is_expired:
            tx.update(replace(volume, is_expired=True))
    if not stack.is_removing:
        removal.remove(tx, stack)


def find_expiry_blocker(view: View, volume: Volume) -> str:
    """Return why an expired volume cannot be removed yet, or "" if it can."""
    subject = f"volume {volume.name!r}"
    return (
        locked_reason(volume)
        or find_removal_blocker(view, subject, VolumeMatcher(volume.name).is_used_by)
        or describe_usage(view, volume)
    )


def _volumes(view: View, stack: str) -> list[Volume]:
    """Return the volumes that a stack has created."""
    return [row for row in view.all(Volume) if row.stack == stack and row.is_stack_owned]
