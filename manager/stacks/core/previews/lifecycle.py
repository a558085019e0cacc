"""Previews: stacks that are removed at the end of their time, with their volumes."""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.checks.service import check_allowances
from skep.domain.messages.control import DeployStackRequest
from skep.domain.rows.objects import Volume
from skep.domain.rows.stacks import Stack
from skep.errors import refuse
from skep.manager.resources.core.checks import why_needed
from skep.manager.resources.core.volume_users import VolumeMatcher
from skep.manager.resources.core.volumes import why_in_use
from skep.manager.rpc.errors import already_exists
from skep.manager.stacks.core import removal
from skep.manager.store.core.tables import View
from skep.manager.store.core.transaction import Transaction


def check_request(request: DeployStackRequest) -> None:
    """Validate the `preview` field of a deploy. Raises Rejected."""
    preview = request.preview
    assert preview is not None, request.spec.name
    if request.lifetime_ns is None:
        raise refuse("lifetime_ns", "a preview requires a lifetime")
    if request.spec.name != f"{preview.stack}-{preview.name}":
        raise refuse("spec.name", "the stack of a preview must be named '<stack>-<preview>'")
    check_allowances(preview.allow, "preview.allow")


def check(view: View, old: Stack | None, request: DeployStackRequest) -> None:
    """Reject a preview that would take over another stack, or the data that one left behind.

    Raises:
        CallError: The preview's name is taken.
        Rejected: The lifetime is not positive.
    """
    if request.lifetime_ns is None:
        return
    if request.lifetime_ns <= 0:
        raise refuse("lifetime_ns", "a preview needs some time")
    if conflict := _find_conflict(view, old, request):
        raise already_exists(
            f"spec.name: {conflict}; choose another name for the preview", "spec.name"
        )


def _find_conflict(view: View, old: Stack | None, request: DeployStackRequest) -> str:
    if old is not None:
        return old.find_preview_conflict(request.preview)
    for volume in _volumes(view, request.spec.name):
        if not volume.is_expired and not volume.is_from_preview:
            return (
                f"volume {volume.name!r} holds the data of a removed stack, which the preview "
                "would use and then delete (if the data is not needed: skep volume rm "
                f"{volume.name})"
            )
    return ""


def prolonged(tx: Transaction, stack: Stack, request: DeployStackRequest) -> Stack:
    """A stack that was just deployed, with the end of its time if it is a preview. Volumes of an
    earlier one by its name are kept, since it uses them again."""
    for volume in _volumes(tx, stack.name):
        if volume.is_expired or volume.is_from_preview:
            tx.update(replace(volume, is_expired=False, is_from_preview=False))
    if request.lifetime_ns is None:
        return stack
    stack = replace(stack, expires_ns=tx.now_ns + request.lifetime_ns, preview=request.preview)
    tx.update(stack)
    return stack


def mark_volumes(tx: Transaction, stack: Stack) -> None:
    """Record that the volumes of a stack that is being removed came from a preview, if they did.
    A later preview with the same name may then reuse them."""
    for volume in () if stack.expires_ns is None else _volumes(tx, stack.name):
        tx.update(replace(volume, is_from_preview=True))


def expire(tx: Transaction, stack: Stack) -> None:
    """Remove a preview whose time is over, and mark its volumes."""
    if stack.expires_ns is None or stack.expires_ns > tx.now_ns:
        return
    for volume in _volumes(tx, stack.name):
        if not volume.is_expired:
            tx.update(replace(volume, is_expired=True))
    if not stack.is_removing:
        removal.remove(tx, stack)


def why_kept(view: View, volume: Volume) -> str:
    """Why an expired volume has to wait; "" if it can be removed."""
    what = f"volume {volume.name!r}"
    return why_needed(view, what, VolumeMatcher(volume.name).is_used_by) or why_in_use(view, volume)


def _volumes(view: View, stack: str) -> list[Volume]:
    """The volumes that are named like a stack. Others may have been there before it."""
    return [row for row in view.all(Volume) if row.stack == stack and row.is_of_its_stack]
