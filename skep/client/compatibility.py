"""Detects managers that would silently ignore part of a spec."""

from __future__ import annotations

from collections.abc import Iterable

from skep.client.calls import Caller
from skep.client.errors import Unsupported
from skep.domain.spec.service import ServiceSpec


async def check_backup_support(caller: Caller, specs: Iterable[ServiceSpec]) -> None:
    """Raise Unsupported if a spec has backup settings and the managers predate them."""
    spec = next((spec for spec in specs if spec.backup and not spec.backup.is_disabled), None)
    if spec is None:
        return
    from skep.domain.messages.catalog import ListBackupsRequest, ListBackupsResponse

    request = ListBackupsRequest(ref=spec.name, status_only=True)
    try:
        await caller.call("ListBackups", request, ListBackupsResponse)
    except Unsupported:
        raise Unsupported(
            f"the managers are too old for the x-backup settings of {spec.name}; upgrade them first"
        ) from None
