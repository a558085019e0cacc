"""Offers: the buttons that read handlers attach to rows and pages. See `skep.ui.changes`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec

from skep.client import Cluster, NotFound
from skep.domain.base import replace
from skep.domain.principal import DataRestriction
from skep.domain.rows.users import Permissions, UserRole
from skep.ui.calls import Change, Params
from skep.ui.forms import Option


class Offer:
    """A button for a change. It may be anywhere in the result of a read handler.

    This is not a struct, so that it cannot be encoded without the check in `encode_for`.
    """

    def __init__(  # noqa: PLR0913 - all but three are optional keywords
        self,
        label: str,
        change: str,
        params: Params | None = None,
        *,
        title: str = "",
        values: Params | None = None,
        options: Mapping[str, Sequence[Option]] | None = None,
        stack: str | None = None,
        service: str = "",
        revision: int | None = None,
        href: str = "",
        restriction: DataRestriction | None = None,
    ) -> None:
        """Create an offer.

        Args:
            label: The text of the button.
            change: The name of the `Change`.
            params: Fixed parameters. The form omits the fields that have these names.
            title: The dialog's heading and the button's accessible name, if `label` is too short.
            values: Initial values, by field name.
            options: The options of select fields, by field name.
            stack: The name of the stack that the user must be allowed to change, or "" for an
                object that is in no stack. With None and no `service`, the role alone decides.
            service: The name or ID of the service that the user must be allowed to change.
            revision: The revision of `service` whose spec the change submits again.
            href: The page on which the change is made, if it has its own instead of a dialog.
            restriction: That of the data that the change reads, such as a backup.
        """
        self.label, self.change, self.params = label, change, params or {}
        self.title, self.values, self.options = title, values or {}, options or {}
        self.stack, self.service, self.revision, self.href = stack, service, revision, href
        self.restriction = restriction or DataRestriction()


async def encode_for(
    cluster: Cluster, role: UserRole, changes: Mapping[str, Change], result: object
) -> bytes:
    """Encode a result as JSON, with null in place of each offer that the user may not use."""
    offers: list[Offer] = []
    body = msgspec.json.encode(result, enc_hook=offers.append)
    if not offers:
        return body
    known: dict[tuple[str, str], Permissions] = {}

    async def look_up(service: str, stack: str) -> Permissions:
        if (service, stack) not in known:
            known[service, stack] = await _read_permissions(cluster, service, stack)
        return known[service, stack]

    async def is_allowed(offer: Offer) -> bool:
        if not role.includes(changes[offer.change].role):
            return False
        if role is UserRole.ADMIN:
            return True
        others = [await look_up("", stack) for stack in offer.restriction.stacks]
        if offer.restriction.is_admin_only or any(other.denial_reason for other in others):
            return False
        if offer.stack is None and not offer.service:
            return True
        permissions = await look_up(offer.service, offer.stack or "")
        return not permissions.denial_reason and offer.revision in (None, *permissions.revisions)

    shown = {
        offer: _render(offer, changes[offer.change], role)
        for offer in offers
        if await is_allowed(offer)
    }
    return msgspec.json.encode(result, enc_hook=shown.get)


async def _read_permissions(cluster: Cluster, service: str, stack: str) -> Permissions:
    try:
        return await cluster.users.permissions(service=service, stack=stack)
    except NotFound as error:
        return Permissions(denial_reason=str(error))


def _render(offer: Offer, change: Change, role: UserRole) -> dict[str, object]:
    fields = [
        replace(
            field,
            value=offer.values.get(field.name, field.value),
            options=tuple(offer.options.get(field.name, field.options)),
        )
        for field in change.fields
        if field.name not in offer.params and role.includes(field.role)
    ]
    optional = {"title": offer.title, "fields": fields, "href": offer.href}
    return {
        "label": offer.label,
        "change": offer.change,
        "params": offer.params,
        **{name: value for name, value in optional.items() if value},
    }
