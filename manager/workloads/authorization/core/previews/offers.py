"""Determines who may grant an allowance to a preview.

A stack can share only its own resources with its previews. Access to anything else must be granted
by an admin.
"""

from __future__ import annotations

from skep.domain.options.templates import may_expand_to
from skep.domain.rows.objects import Config, Network, Object, Secret, Volume
from skep.domain.rows.stacks import Stack
from skep.domain.rows.users import User
from skep.domain.spec.preview import READ_ONLY, SCHEDULES, is_allowed
from skep.errors import CallError, Code
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services.previews import find_offers
from skep.manager.orchestration.services.revisions import stack_name
from skep.manager.workloads.authorization.core.previews.boundary import (
    RESERVATIONS,
    Boundary,
)
from skep.manager.workloads.images.core.copies import stack_of


def find_denying_owner(boundary: Boundary, needed: str, *, is_admin: bool) -> str:
    """Return the stack that owns the `needed` resource if it has not shared it, or "".

    An allowance granted by an admin does not require the owner's consent.
    """
    preview = boundary.preview
    if preview is None or (is_admin and is_allowed(needed, preview.allow)):
        return ""
    owners = _find_owners(boundary.view, needed) - {"", boundary.name}
    if is_allowed(needed, find_offers(boundary.view, preview)):
        owners.discard(preview.stack)
    return min(owners, default="")


def _find_owners(view: View, needed: str) -> set[str]:
    kind, _, name = needed.partition(":")
    if kind == "image":
        return {stack_of(name)}
    if kind == "network":
        network = view.named(Network, name)
        return set() if network is None else {stack_name(view, network)}
    if kind in ("config", "secret"):
        file = view.named(Config, name) if kind == "config" else view.named(Secret, name)
        return set() if file is None else {file.stack}
    if kind != "volume":
        return set()
    source = name.removesuffix(READ_ONLY)
    owners = {volume.stack for volume in view.all(Volume) if may_expand_to(source, volume.name)}
    # A name with a stack's prefix belongs to that stack, even before the volume exists.
    stacks = (stack.name for stack in view.all(Stack))
    return owners | {
        stack for stack in stacks if may_expand_to(source, f"{stack}_", is_prefix=True)
    }


def check_offers(user: User, before: Object | None, after: Stack) -> None:
    """Prevent limited users from granting previews more access than they have themselves.

    Otherwise, the allowance would take effect as soon as an admin deployed a preview.

    Raises:
        CallError: Only an admin may share the resource.
    """
    existing = before.spec.preview_allow if isinstance(before, Stack) else ()
    for offer in after.spec.preview_allow:
        kind, _, name = offer.partition(":")
        is_own = name.startswith(f"{after.name}_") and "{{" not in name
        if not (
            offer in (*existing, SCHEDULES, RESERVATIONS)
            or kind in ("alias", "config", "image", "network")
            or (kind in ("secret", "volume") and (is_own or user.covers("")))
        ):
            raise CallError(
                Code.PERMISSION_DENIED,
                f"x-previews.allow: only admins may offer {offer[:200]!r} to the previews of stack "
                f"{after.name!r}, not {user.role.value} {user.id}; remove it, or ask an admin to "
                "deploy the stack once",
            )
