"""The messages between the agent and its backup helper process, each one line of JSON.

An archive follows the request or precedes the response, in frames that end with an empty frame.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass

from skep.domain.messages.backups import BackupJob, BackupResult
from skep.restic.errors import Failure
from skep.worker.storage.core.driver import MountSource

FRAME_HEADER = struct.Struct("!I")
"""The length of the data that follows."""


def encode_frame(data: bytes) -> bytes:
    """Return a part of an archive as a frame."""
    return FRAME_HEADER.pack(len(data)) + data


@dataclass(frozen=True, kw_only=True)
class Location:
    """Where a volume's files are on this node."""

    source: MountSource
    shared_directory: str
    """The node's shared storage, below which symbolic links must not be followed."""
    state_directory: str
    """A private directory on the node for this volume."""
    reservations_directory: str
    """The node's ledger for `SpaceGuard.reserve`."""
    engine_root: str = ""
    """The data root of the volume's engine. `source.device` is empty if the volume is gone."""
    is_external: bool = False
    """Whether options or a plugin define the volume, so that it may depend on a mount."""


@dataclass(frozen=True, kw_only=True)
class HelperRequest:
    """A job that operates on a volume's files."""

    job: BackupJob
    location: Location
    environment: dict[str, str]
    """The agent's settings for tools, such as PATH, which the launcher does not pass on."""


@dataclass(frozen=True, kw_only=True)
class HelperResponse:
    """Either a result or a problem. `failure` is set if the problem is a `ResticError`."""

    result: BackupResult | None = None
    problem: str = ""
    failure: Failure | None = None
