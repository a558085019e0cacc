"""The required permission and size limit of every authenticated web UI endpoint.

The server checks both before it reads the request body, and rejects paths that are not listed here.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple


class Action(NamedTuple):
    """The required permission and size limit of one endpoint."""

    call: str
    """The API call that the user's role must permit. Each call that the endpoint then makes is
    authorized again for its specific target.
    """
    limit_bytes: int
    """Maximum size of the request body, or of each WebSocket message."""


_NO_BODY = 1024
_FORM = 16 * 1024
# Environment variables, or text pasted into a terminal.
_TEXT = 1024**2
# A config, or a stack file with its configs.
_FILES = 2 * 1024**2

ACTIONS: Mapping[str, Action] = {
    f"/{path}": Action(f"skep.v1.{call}", limit_bytes)
    for path, call, limit_bytes in (
        ("me", "Control/GetCluster", _NO_BODY),
        ("live", "Control/Watch", _NO_BODY),
        ("output", "Control/ReadLogs", _NO_BODY),
        ("exec", "Execution/Exec", _TEXT),
        ("ask/history", "Control/GetHistory", _NO_BODY),
        ("ask/images", "Control/ListImages", _NO_BODY),
        ("ask/lines", "Control/ReadLogs", _NO_BODY),
        ("ask/past", "Control/Watch", _NO_BODY),
        ("ask/service", "Control/GetService", _NO_BODY),
        ("ask/diff", "Control/ListRevisions", _NO_BODY),
        ("ask/stack", "Control/GetStack", _NO_BODY),
        ("ask/network", "Control/DiagnoseNetwork", _NO_BODY),
        ("ask/file", "Control/GetConfig", _NO_BODY),
        ("ask/volumes", "Control/ListVolumes", _NO_BODY),
        ("ask/operations", "Control/ListOperations", _NO_BODY),
        ("ask/backups", "Control/ListBackups", _NO_BODY),
        ("ask/notifications", "Control/GetNotifications", _NO_BODY),
        ("do/scale", "Control/UpdateService", _FORM),
        ("do/edit", "Control/UpdateService", _TEXT),
        ("do/rollback", "Control/RollbackService", _FORM),
        ("do/promote", "Control/PromoteService", _FORM),
        ("do/abort", "Control/AbortService", _FORM),
        ("do/resume", "Control/UpdateService", _FORM),
        ("do/pause", "Control/PauseJob", _FORM),
        ("do/start", "Control/RunJob", _FORM),
        ("do/restart", "Control/RestartTask", _FORM),
        ("do/restart-service", "Control/UpdateService", _FORM),
        ("do/remove", "Control/RemoveService", _FORM),
        ("do/deploy", "Control/DeployStack", _FILES),
        ("do/rollback-stack", "Control/DeployStack", _FORM),
        ("do/remove-stack", "Control/RemoveStack", _FORM),
        ("do/create-file", "Control/CreateSecret", _FILES),
        ("do/remove-file", "Control/RemoveSecret", _FORM),
        ("do/availability", "Control/UpdateNode", _FORM),
        ("do/label", "Control/UpdateNode", _FORM),
        ("do/start-operation", "Control/StartOperation", _FORM),
        ("do/schedule-operation", "Control/ScheduleOperation", _FORM),
        ("do/cancel-operation", "Control/CancelOperation", _FORM),
        ("do/role", "Identity/SetNodeRole", _FORM),
    )
}
"""Actions by request path."""
