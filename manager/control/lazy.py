"""Methods of the Control service that are imported on their first call.

A manager therefore spends no memory on features that its cluster does not use. Each table maps a
method to the module that implements it. The function is named after the method: `run_backup`
implements RunBackup.
"""

from __future__ import annotations

import importlib
import re
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, NamedTuple

from skep.domain.base import Struct
from skep.domain.identity import current_caller
from skep.domain.rows.users import User
from skep.manager.authorization.core.audit import RecordCall
from skep.manager.authorization.core.permissions import limited_user
from skep.manager.leader.client import LeaderClient
from skep.manager.store.store import Store
from skep.runtime.env import Env

SERVICE = "skep.v1.Control"
CALL_DEADLINE_S = 120.0
"""How long a manager waits for the leader to respond to one of `LAZY_CALLS`."""

LAZY_MUTATIONS: Mapping[str, str] = {
    "MoveVolumes": "skep.manager.moves.core.api",
    "CancelVolumeMove": "skep.manager.moves.core.api",
    "RebootNodes": "skep.manager.reboots.core.api",
    "CancelReboot": "skep.manager.reboots.core.api",
    "StartRebalance": "skep.manager.rebalance.core.api",
    "CancelRebalance": "skep.manager.rebalance.core.api",
    "SetAutoRebalance": "skep.manager.rebalance.core.api",
    "RemoveOldCopy": "skep.manager.moves.core.api",
    "RemoveBackupDestination": "skep.manager.backups.core.destinations",
    "ContinueRecovery": "skep.manager.recovery.core.api",
    "ResumeCluster": "skep.manager.recovery.core.api",
    "RunBackup": "skep.manager.backups.api",
    "RestoreBackup": "skep.manager.restores.core.requests",
    "CancelRestore": "skep.manager.restores.core.requests",
    "RecoverService": "skep.manager.restores.core.recovery",
    "RemoveBackup": "skep.manager.backups.api",
    "RemoveChannel": "skep.manager.notifications.core.channels",
}
"""Writes, with the same signatures as `skep.manager.control.service.MUTATIONS`."""

LAZY_READS: Mapping[str, str] = {
    "ListVolumeMoves": "skep.manager.moves.reads",
    "PlanDrain": "skep.manager.moves.reads",
    "ListReboots": "skep.manager.reboots.reads",
    "GetRebalance": "skep.manager.rebalance.reads",
    "ListBackupDestinations": "skep.manager.backups.adapters.destinations",
    "GetBackupPolicy": "skep.manager.backups.policy_api",
    "GetRecoveryKey": "skep.manager.backups.policy_api",
    "ListRestores": "skep.manager.restores.reads",
    "PlanRecovery": "skep.manager.restores.reads",
    "ListBackups": "skep.manager.backups.api",
    "GetNotifications": "skep.manager.notifications.main",
    "GetRecovery": "skep.manager.recovery.reads",
}
"""Reads: `(context, request) -> response`, optionally async. They honor `allow_stale`."""

LAZY_CALLS: Mapping[str, str] = {
    "SetBackupDestination": "skep.manager.backups.adapters.destinations",
    "GetBackupUsage": "skep.manager.backups.adapters.destinations",
    "SetBackupPolicy": "skep.manager.backups.policy_api",
    "PlanReboot": "skep.manager.reboots.reads",
    "PlanRebalance": "skep.manager.rebalance.reads",
    "AddChannel": "skep.manager.notifications.main",
    "TestChannel": "skep.manager.notifications.main",
}
"""Calls that perform I/O on the leader: `async (context, request) -> response`."""


class ApiContext(NamedTuple):
    """The parts of a manager that are available to `LAZY_READS` and `LAZY_CALLS`."""

    env: Env
    store: Store
    leader: LeaderClient
    note: RecordCall
    execs: Any
    """The manager's `ExecProxy`, which belongs to a higher layer."""
    mutate: Callable[[Callable[..., Any], Struct], Awaitable[Any]]
    """Commits a mutation function for a request, and returns its response. Like any other write,
    it is authorized, audited and deduplicated by request ID.
    """

    @property
    def user(self) -> User | None:
        """The caller, if their role is limited. Raises CallError if the user has been removed."""
        return limited_user(self.store.tables, current_caller.get())


def load_handler(module: str, name: str) -> Callable[..., Any]:
    """Import the function that implements the method `name`."""
    function_name = re.sub("(?<=.)(?=[A-Z])", "_", name).lower()
    function: Callable[..., Any] = getattr(importlib.import_module(module), function_name)
    return function
