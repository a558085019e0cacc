"""Detects managers that would silently ignore part of a request."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from skep.client.calls import Caller
from skep.client.errors import FailedPrecondition, Unsupported
from skep.domain.base import SECOND_NS
from skep.domain.messages.control import GetClusterRequest, GetClusterResponse
from skep.domain.spec.service import ServiceSpec


async def check_spec_support(caller: Caller, specs: Collection[ServiceSpec]) -> None:
    """Raise Unsupported or FailedPrecondition if the managers would ignore a spec's settings."""
    await check_backup_support(caller, specs)
    if any(spec.autoscale is not None for spec in specs):
        await _require_upgraded(caller, "autoscaled services")
    if any(spec.canary.is_enabled for spec in specs):
        await _require_upgraded(caller, "canary and blue-green releases")


async def _require_upgraded(caller: Caller, features: str) -> None:
    info = await caller.call("GetCluster", GetClusterRequest(), GetClusterResponse)
    if info.cluster.feature_level < 2:
        raise FailedPrecondition(
            f"{features} require all managers to be upgraded; finish the upgrade first"
        )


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


async def encode_node_timeout(caller: Caller, timeout_s: float | None) -> int | None:
    """Convert a node timeout to nanoseconds. Raises FailedPrecondition if it would be ignored."""
    if timeout_s:
        await _require_upgraded(caller, "node timeouts")
    return None if timeout_s is None else int(timeout_s * SECOND_NS)
