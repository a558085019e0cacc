"""The status of a route whose requests are failing."""

from __future__ import annotations

from skep.domain.base import Struct

STALL_S = 30
"""Clients can leave any slow request and provoke 4xx responses, so those count only if a router has
seen no success for the service in this many seconds."""


class SuspectRelease(Struct, frozen=True, kw_only=True):
    """The release that is the likely cause of failing requests."""

    revision: int
    services: tuple[str, ...]
    """The services that it changed: the route's service, or services that it depends on."""
    can_roll_back: bool = False
    """Whether it changed only one service, which has no data that a rollback could endanger."""


class FailingRoute(Struct, frozen=True, kw_only=True):
    """A hostname on which a service fails requests. The leader sets it from the routers' counts."""

    host: str
    """The hostname, or "*" for a route that matches all hosts."""
    percent: int
    """The share of failed requests, or 0 while the latest requests succeed but are too few to
    confirm a recovery. It is updated only when it changes substantially.
    """
    since_ns: int
    release: SuspectRelease | None = None
    unavailable: tuple[str, ...] = ()
    """The services that have no running task: the route's service, or its dependencies."""
    is_rejecting: bool = False
    """Whether the failures are 4xx responses, which have replaced all successes since a release."""

    @property
    def is_recovering(self) -> bool:
        """Whether the latest requests have succeeded, so that the failures may be over."""
        return self.percent == 0
