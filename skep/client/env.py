"""The runtime dependencies of the client. Any `Env` satisfies this protocol."""

from __future__ import annotations

from typing import Protocol

from skep.runtime.env import Clock, Ids, Spawn, Transport


class ClientEnv(Protocol):
    """The clock, ID generator, task spawner, and transport that the client uses."""

    @property
    def clock(self) -> Clock:
        """The clock for deadlines and sleeps."""

    @property
    def ids(self) -> Ids:
        """The generator for request IDs."""

    @property
    def tasks(self) -> Spawn:
        """The spawner for background tasks."""

    @property
    def transport(self) -> Transport:
        """The transport for connections to managers."""
