"""Reads as much of the cluster's state as the managers can provide."""

from __future__ import annotations

import asyncio
from typing import Any

from skep.api.methods import METHODS
from skep.client import ClientError, FailedPrecondition, NotFound, Unavailable
from skep.client.calls import Caller
from skep.domain.base import Struct, replace

AUDIT_ENTRIES = 1_000
TASKS_PER_PAGE = 5_000

_READS: dict[str, tuple[str, dict[str, Any]]] = {
    "cluster": ("Control/GetCluster", {}),
    "managers": ("Control/ListManagers", {}),
    "nodes": ("Control/ListNodes", {}),
    "stacks": ("Control/ListStacks", {}),
    "services": ("Control/ListServices", {}),
    "tasks": ("Control/ListTasks", {"all": True, "page_size": TASKS_PER_PAGE}),
    "networks": ("Control/ListNetworks", {}),
    "network-doctor": ("Control/DiagnoseNetwork", {}),
    "volumes": ("Control/ListVolumes", {}),
    "operations": ("Control/ListOperations", {"include_finished": True}),
    "backups": ("Control/ListBackups", {}),
    "backup-policy": ("Control/GetBackupPolicy", {}),
    "backup-destinations": ("Control/ListBackupDestinations", {}),
    "notifications": ("Control/GetNotifications", {}),
    "storage": ("Control/GetStorage", {}),
    "images": ("Control/ListImages", {}),
    "configs": ("Control/ListConfigs", {}),
    "secrets": ("Control/ListSecrets", {}),
    "users": ("Users/ListUsers", {}),
    "audit": ("Users/ListAuditEntries", {"limit": AUDIT_ENTRIES}),
}


async def read_state(caller: Caller) -> tuple[dict[str, Struct], list[str]]:
    """Return the unredacted responses by name, and a description of everything that is missing.

    Without a leader, the state is read from a single manager.

    Raises:
        ClientError: No manager responds, or the caller is not authenticated.
    """
    state: dict[str, Struct] = {}
    failures: dict[str, list[str]] = {}
    allow_stale = False
    try:
        await _read(caller, "cluster", allow_stale=False)
    except Unavailable as error:
        if not error.reachable:
            raise
        allow_stale = True
        failures["the cluster has no leader; using one manager's copy"] = ["the latest state"]

    async def attempt(name: str) -> None:
        try:
            state[name] = await _read(caller, name, allow_stale=allow_stale)
        except ClientError as error:
            # Most clusters do not enable shared storage.
            if name != "storage" or not isinstance(error, NotFound | FailedPrecondition):
                failures.setdefault(str(error), []).append(name)

    await asyncio.gather(*map(attempt, _READS))
    return state, [f"{', '.join(sorted(names))}: {why}" for why, names in failures.items()]


async def _read(caller: Caller, name: str, *, allow_stale: bool) -> Struct:
    path, fields = _READS[name]
    types = METHODS[f"skep.v1.{path}"]
    service, _, method = f"skep.v1.{path}".partition("/")
    request = types.request(**fields)
    if hasattr(request, "allow_stale"):
        request = replace(request, allow_stale=allow_stale)
    return await caller.call(method, request, types.response, service=service)
