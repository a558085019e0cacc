"""How the data planes and the router see a service while this node holds its connections."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple, Protocol

from skep.domain.base import TaskId
from skep.domain.messages.attach import AttachRequest
from skep.domain.messages.endpoints import ServiceEndpoints
from skep.domain.messages.netproxy_errors import NetproxyError
from skep.netproxy.core.snapshot import ClusterSnapshot

HOLDER_ID = TaskId("holder")
"""Stands in for a task ID, as a backend and as the name of a network namespace."""
HOLDER_HOST = "127.0.0.1"


class HolderPorts(NamedTuple):
    """Where the holder listens for one service. The mappings are keyed by target port."""

    local: Mapping[int, int]
    """Ports on `HOLDER_HOST`, for the relay and the router."""
    ingress: Mapping[int, int] = {}
    """Ports on `ingress_address`, for published ports that the kernel forwards."""
    ingress_address: str = ""


class HeldService(ServiceEndpoints, frozen=True, kw_only=True):
    """A service whose new connections go to the holder, even if it has endpoints.

    It exists only in a node's memory. Its router labels name the holder's ports.
    """

    holder: HolderPorts


class LocalTask(NamedTuple):
    """An attached task, and the path of its network namespace if it has one."""

    request: AttachRequest
    namespace: str


class Holder(Protocol):
    """The interface of `skep.netproxy.sleep` for the node's network. Calls must not overlap."""

    async def divert(self, snapshot: ClusterSnapshot) -> ClusterSnapshot:
        """Return the snapshot with a `HeldService` for each service that needs the holder."""

    async def set_tasks(self, tasks: Mapping[TaskId, LocalTask]) -> None:
        """Prepare the namespaces of these tasks, and release those of all other tasks."""

    @property
    def errors(self) -> tuple[NetproxyError, ...]:
        """What the last calls failed to set up. The next calls retry it."""
