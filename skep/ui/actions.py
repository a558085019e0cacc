"""The permission and the budget of every request that the web UI serves to a logged-in user.

The server checks both before it reads a request's body. A request without a row is not served.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple


class Action(NamedTuple):
    """The permission and the size limit of one kind of request."""

    call: str
    """The API call that the user's role must permit. The calls that the action goes on to make are
    authorized again, with their targets."""
    limit_bytes: int
    """The maximum size of the request's body, or of each message on a WebSocket."""


_NO_BODY = 1024
_FORM = 16 * 1024
# An environment, or text that is pasted into a terminal.
_TEXT = 1024**2
# A config, or a stack file with its configs.
_FILES = 2 * 1024**2

ACTIONS: Mapping[str, Action] = {
    f"/{path}": Action(f"skep.v1.{call}", limit_bytes)
    for path, call, limit_bytes in (
        ("me", "Control/GetCluster", _NO_BODY),
        ("live", "Control/Watch", _NO_BODY),
        ("output", "Control/Logs", _NO_BODY),
        ("exec", "Execution/Exec", _TEXT),
        ("ask/history", "Control/GetHistory", _NO_BODY),
        ("ask/images", "Control/ListImages", _NO_BODY),
        ("ask/lines", "Control/Logs", _NO_BODY),
        ("ask/past", "Control/Watch", _NO_BODY),
        ("ask/service", "Control/GetService", _NO_BODY),
        ("ask/diff", "Control/ListRevisions", _NO_BODY),
        ("ask/stack", "Control/GetStack", _NO_BODY),
        ("ask/network", "Control/DiagnoseNetwork", _NO_BODY),
        ("ask/file", "Control/GetConfig", _NO_BODY),
        ("ask/volumes", "Control/ListVolumes", _NO_BODY),
        ("do/scale", "Control/UpdateService", _FORM),
        ("do/edit", "Control/UpdateService", _TEXT),
        ("do/rollback", "Control/RollbackService", _FORM),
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
        ("do/role", "Identity/SetNodeRole", _FORM),
    )
}
"""By the path of the request."""
