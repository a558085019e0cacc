"""Methods of the Control service that are imported on their first call.

A manager therefore spends no memory on features that its cluster does not use. Each table maps a
method to the module that implements it. The function is named after the method: `run_backup`
implements RunBackup.
"""

from __future__ import annotations

import importlib
import re
from collections.abc import Callable, Mapping
from typing import Any

SERVICE = "skep.v1.Control"
CALL_DEADLINE_S = 120.0
"""How long a manager waits for the leader to respond to one of `LAZY_CALLS`."""

LAZY_MUTATIONS: Mapping[str, str] = {
    "MoveVolumes": "skep.manager.operations.moves.core.api",
    "CancelVolumeMove": "skep.manager.operations.moves.core.api",
    "RebootNodes": "skep.manager.operations.reboots.core.api",
    "CancelReboot": "skep.manager.operations.reboots.core.api",
    "StartRebalance": "skep.manager.operations.rebalance.core.api",
    "CancelRebalance": "skep.manager.operations.rebalance.core.api",
    "SetAutoRebalance": "skep.manager.operations.rebalance.core.api",
    "RemoveOldCopy": "skep.manager.operations.moves.core.api",
    "RemoveBackupDestination": "skep.manager.operations.backups.core.destinations",
    "ContinueRecovery": "skep.manager.operations.recovery.core.api",
    "ResumeCluster": "skep.manager.operations.recovery.core.api",
    "RunBackup": "skep.manager.operations.backups.api",
    "RestoreBackup": "skep.manager.operations.restores.core.requests",
    "CancelRestore": "skep.manager.operations.restores.core.requests",
    "RecoverService": "skep.manager.operations.restores.core.recovery",
    "RemoveBackup": "skep.manager.operations.backups.api",
    "RemoveChannel": "skep.manager.controllers.notifications.core.channels",
}
"""Writes, with the same signatures as `skep.manager.api.control.service.MUTATIONS`."""

LAZY_READS: Mapping[str, str] = {
    "ListVolumeMoves": "skep.manager.operations.moves.reads",
    "PlanDrain": "skep.manager.operations.moves.reads",
    "ListReboots": "skep.manager.operations.reboots.reads",
    "GetRebalance": "skep.manager.operations.rebalance.reads",
    "ListBackupDestinations": "skep.manager.operations.backups.adapters.destinations",
    "GetBackupPolicy": "skep.manager.operations.backups.policy_api",
    "GetRecoveryKey": "skep.manager.operations.backups.policy_api",
    "ListRestores": "skep.manager.operations.restores.reads",
    "PlanRecovery": "skep.manager.operations.restores.reads",
    "ListBackups": "skep.manager.operations.backups.api",
    "GetNotifications": "skep.manager.controllers.notifications.main",
    "GetRecovery": "skep.manager.operations.recovery.reads",
}
"""Reads: `(context, request) -> response`, optionally async. They honor `allow_stale`."""

LAZY_CALLS: Mapping[str, str] = {
    "SetBackupDestination": "skep.manager.operations.backups.adapters.destinations",
    "GetBackupUsage": "skep.manager.operations.backups.adapters.destinations",
    "SetBackupPolicy": "skep.manager.operations.backups.policy_api",
    "PlanReboot": "skep.manager.operations.reboots.reads",
    "PlanRebalance": "skep.manager.operations.rebalance.reads",
    "AddChannel": "skep.manager.controllers.notifications.main",
    "TestChannel": "skep.manager.controllers.notifications.main",
}
"""Calls that perform I/O on the leader: `async (context, request) -> response`."""


def load_handler(module: str, name: str) -> Callable[..., Any]:
    """Import the function that implements the method `name`."""
    function_name = re.sub("(?<=.)(?=[A-Z])", "_", name).lower()
    function: Callable[..., Any] = getattr(importlib.import_module(module), function_name)
    return function
