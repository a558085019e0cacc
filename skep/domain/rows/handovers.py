"""The state of a handover, in which a deploy moves something from one service to others.

A service's spec says what it should serve. While a handover is in progress, the predecessor's row
says which service does; see `skep.domain.exposure`.
"""

from __future__ import annotations

from skep.domain.base import Pairs, Struct
from skep.domain.spec.rules import Claim
from skep.domain.spec.service import Port


class Exposure(Struct, frozen=True, kw_only=True):
    """The published ports, routes and network aliases through which clients reach a service."""

    ports: tuple[Port, ...] = ()
    requests: tuple[str, ...] = ()
    """Routes, in the format of `Claim.requests`."""
    aliases: Pairs = ()
    """Pairs of a network's name and an alias on it."""

    @property
    def is_empty(self) -> bool:
        """Whether it has no port, route or alias."""
        return not (self.ports or self.requests or self.aliases)


class Successor(Struct, frozen=True, kw_only=True):
    """A service that takes something over from another service of its stack."""

    name: str
    gains: Exposure = Exposure()
    """The part of its spec that takes effect when the traffic is switched."""
    is_heir: bool = False
    """Whether it replaces its predecessor as the writer of some storage, as in a rename."""
    is_stop_first: bool = False
    """Whether its tasks are only prepared until the predecessor's tasks have exited."""


class ServiceHandover(Struct, frozen=True, kw_only=True):
    """What a service hands over, and to which services."""

    successors: tuple[Successor, ...] = ()
    released: Exposure = Exposure()
    """What the service keeps serving until `is_switched`, even if its spec no longer has it."""
    withheld: Exposure = Exposure()
    """The part of its spec that it never takes over, because a later deploy has dropped it."""
    claims: tuple[Claim, ...] = ()
    """The age of its claims to the released routes, which the successors inherit."""
    router_labels: Pairs = ()
    """The labels for Traefik that define the released routes."""
    routed: tuple[int, ...] = ()
    """The task ports that the released routes lead to."""
    is_pruned: bool = False
    """Whether the service is removed at the end of the handover."""
    delays_update: bool = False
    """Whether the service keeps its previous spec, because its successors are not ready."""
    is_switched: bool = False
    """Whether the successors receive the traffic."""

    @property
    def retained(self) -> Exposure:
        """The part of `released` that the service still serves."""
        return Exposure() if self.is_switched else self.released

    def gives_storage_to(self, new: Successor) -> bool:
        """Return whether a successor replaces the service as the writer of some storage."""
        return new.is_heir or (new.is_stop_first and not self.is_pruned)


class PlannedHandover(Struct, frozen=True, kw_only=True):
    """A handover between two services, as a deploy or a plan reports it."""

    predecessor: str
    successor: str
    gains: Exposure = Exposure()
    has_storage: bool = False
    is_stop_first: bool = False
    """Whether the predecessor's tasks exit before the successor starts."""
