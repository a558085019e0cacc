"""The messages between the agent and its backup helper process, each one line of JSON.

An archive follows the request or precedes the response, in frames that end with an empty frame.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass

from skep.domain.messages.backups import BackupResult
from skep.restic.errors import Failure
from skep.worker.volumes.core.jobs import (
    Job,
    Location,
)

FRAME_HEADER = struct.Struct("!I")
"""The length of the data that follows."""


def encode_frame(data: bytes) -> bytes:
    """Return a part of an archive as a frame."""
    return FRAME_HEADER.pack(len(data)) + data


@dataclass(frozen=True, kw_only=True)
class HelperRequest:
    """A job that operates on a volume's files."""

    job: Job
    location: Location
    environment: dict[str, str]
    """The agent's settings for tools, such as PATH, which the launcher does not pass on."""


@dataclass(frozen=True, kw_only=True)
class HelperResponse:
    """Either a result or a problem. `failure` is set if the problem is a `ResticError`."""

    result: BackupResult | None = None
    problem: str = ""
    failure: Failure | None = None
