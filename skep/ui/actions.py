"""The required permission and size limit of each authenticated web UI endpoint.

The server checks both before it reads the request body, and rejects all other paths. Reads and
changes are declared in their own modules, which are imported on demand: see `skep.ui.changes`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from skep.ui.calls import NO_BODY_BYTES, TEXT_BYTES


class Action(NamedTuple):
    """The required permission and size limit of one endpoint."""

    call: str
    """The API call that the user's role must permit. Each call that the endpoint then makes is
    authorized again for its specific target.
    """
    limit_bytes: int
    """Maximum size of the request body, or of each WebSocket message."""


SESSION_ACTIONS: Mapping[str, Action] = {
    "/me": Action("skep.v1.Control/GetCluster", NO_BODY_BYTES),
    "/live": Action("skep.v1.Control/Watch", NO_BODY_BYTES),
    "/output": Action("skep.v1.Control/ReadLogs", NO_BODY_BYTES),
    "/exec": Action("skep.v1.Execution/Exec", TEXT_BYTES),
}
"""The endpoints that are neither reads nor changes, by request path."""
