"""Rolling reboots of nodes, and the requests that control them."""

from __future__ import annotations

import enum

from skep.domain.base import SECOND_NS, NodeId, ServiceId, Struct

DEFAULT_TIMEOUT_NS = 900 * SECOND_NS
"""Servers with a lot of memory take several minutes to boot."""


class InterruptionKind(enum.Enum):
    """What is unavailable while a node reboots."""

    QUORUM = "quorum"
    LOCKED_MANAGER = "locked-manager"
    SERVICES = "services"
    STORAGE = "storage"


class Interruption(Struct, frozen=True, kw_only=True):
    """A consequence of rebooting a node that an administrator must accept."""

    node_id: NodeId
    kind: InterruptionKind
    message: str = ""


class RebootTarget(Struct, frozen=True, kw_only=True):
    """A node that is part of a reboot."""

    id: NodeId
    name: str
    accepted: tuple[InterruptionKind, ...] = ()


class AvailableTasks(Struct, frozen=True, kw_only=True):
    """How many of a service's slots were available before a node was drained."""

    service_id: ServiceId
    count: int


class Reboot(Struct, frozen=True, kw_only=True):
    """The state of an operation that reboots nodes one at a time. At most one is unfinished."""

    pending: tuple[RebootTarget, ...]
    """The remaining nodes, starting with the current node."""
    done: tuple[str, ...] = ()
    """The names of the nodes that have rebooted and recovered."""
    timeout_ns: int = DEFAULT_TIMEOUT_NS
    """How long a node may take to return, and then how long its services may take to recover."""
    services: tuple[AvailableTasks, ...] = ()
    """The services that must recover before the next node is drained."""
    unsafe_at_ns: int = 0
    """Since when it has been unsafe to reboot the current node, or 0."""


class PlanRebootRequest(Struct, frozen=True, kw_only=True):
    """Requests the interruptions that rebooting some nodes, or all nodes, would cause."""

    nodes: tuple[str, ...] = ()
    all: bool = False


class PlanRebootResponse(Struct, frozen=True, kw_only=True):
    """The interruptions that a reboot would cause."""

    interruptions: tuple[Interruption, ...] = ()


class RebootNodesRequest(Struct, frozen=True, kw_only=True):
    """Starts rebooting some nodes, or all nodes."""

    request_id: str
    nodes: tuple[str, ...] = ()
    all: bool = False
    accepted: tuple[Interruption, ...] = ()
    """The result of PlanReboot. The reboot stops before it causes any other interruption."""
    timeout_ns: int | None = None
    """See `Reboot.timeout_ns`. Defaults to 15 minutes."""

    @property
    def name(self) -> str:
        """The request's subject in the audit log."""
        return "all nodes" if self.all else ", ".join(self.nodes)
