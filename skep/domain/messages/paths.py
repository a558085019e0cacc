"""Messages with which the leader probes a node for host paths before a deploy."""

from __future__ import annotations

import enum

from skep.domain.base import Struct
from skep.domain.principal import Principal
from skep.domain.rows.copies import LocalCopy

PROBE_ATTRIBUTE = "paths.probe"
"""A node attribute that is present if the agent responds to a `PathRequest`."""

PATHS_LIMIT = 512
"""Maximum number of paths in a request. The node uses a thread for each."""


class HostPathState(enum.Enum):
    """What a node found at a path."""

    UNKNOWN = "unknown"
    """The file system failed or did not respond in time."""
    MISSING = "missing"
    VANISHED = "vanished"
    """Missing, although a task has used the path on this node or a symbolic link points to it."""
    EMPTY = "empty"
    """An empty directory."""
    CONTENT = "content"
    """A directory with entries, or any other kind of file."""


class PathRequest(Struct, frozen=True, kw_only=True):
    """Requests the state of absolute paths on a node."""

    request_id: str
    principal: Principal
    paths: tuple[str, ...] = ()
    volumes: tuple[str, ...] = ()
    """Names of volumes to look for in the node's engines."""


class PathStatus(Struct, frozen=True, kw_only=True):
    """The state of one path on one node."""

    state: HostPathState = HostPathState.UNKNOWN
    identity: str = ""
    """Distinguishes the file from all others on any machine; see `skep.runtime.fileidentity`."""


class PathResponse(Struct, frozen=True, kw_only=True):
    """The response to a `PathRequest`, with a status for each path, in the same order."""

    request_id: str
    statuses: tuple[PathStatus, ...] = ()
    volumes: tuple[LocalCopy, ...] = ()
    """The requested volumes that exist, in any engine."""
    unavailable_engines: tuple[str, ...] = ()
    """The engines that could not be queried for volumes."""
