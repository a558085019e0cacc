"""The interface of a data plane: the relay (user space) or the kernel."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Protocol

from skep.domain.base import NodeId, TaskId
from skep.domain.messages.attach import AttachRequest
from skep.domain.messages.endpoints import Diagnosis, NetworkQuestion, RouterFiles
from skep.domain.wire_text import ALL_PORTS
from skep.netproxy.core.addressing import Addressing
from skep.netproxy.core.snapshot import ClusterSnapshot, LostNode


@dataclass(frozen=True, slots=True)
class AttachResult:
    """How a task's processes join its networks: see
    `skep.domain.messages.attach.AttachResponse`."""

    namespace: str = ""
    cgroup: str = ""


class Network(Protocol):
    """This node's network as a whole, as the follower sees it."""

    async def apply(self, snapshot: ClusterSnapshot) -> tuple[str, ...]:
        """See `Dataplane.apply`."""

    async def diagnose(self, question: NetworkQuestion) -> Diagnosis:
        """Examine the network for a person."""

    def route(self, files: RouterFiles) -> None:
        """Give the node's ingress router these certificates."""

    def lose(self, node_ids: Collection[NodeId] | None) -> None:
        """Managers consider these nodes lost; None while no manager answers."""


def of_all_ports(problems: Iterable[str], *beginnings: str) -> tuple[str, ...]:
    """Mark problems that concern all published ports of the node (see
    `skep.domain.messages.endpoints.NetproxyApplied`): those with one of these beginnings, or all of
    them if none is given."""
    marked = f"{ALL_PORTS}: "
    return tuple(
        marked + problem
        if problem.startswith(beginnings or "") and not problem.startswith(marked)
        else problem
        for problem in problems
    )


class Connections(Protocol):
    """The open connections between this node and the tasks of others."""

    async def answers(self, node: LostNode, deadline_s: float) -> bool:
        """Whether anything on that node's machine answers, even if no program of Skep runs there.
        True in case of doubt."""

    async def reset(self, node: LostNode, silent_s: float) -> None:
        """Reset the connections to and from the node's tasks, except those on which something has
        arrived within `silent_s`. Raises OSError."""

    async def finish(self, node_id: NodeId) -> None:
        """The node can be reached again: end what is left there of the connections that were
        reset."""


class Dataplane(Protocol):
    """Moves the packets of this node's tasks."""

    @property
    def connections(self) -> Connections:
        """Those with tasks of other nodes."""

    @property
    def name(self) -> str:
        """Its name in a node's description: "relay" or "kernel"."""

    @property
    def addressing(self) -> Addressing:
        """The addresses that names resolve to on this node."""

    async def apply(self, snapshot: ClusterSnapshot) -> tuple[str, ...]:
        """Serve the services of this snapshot; returns, for a person, what could not be done.

        When this returns, no new connection reaches a task that the snapshot doesn't name, whatever
        the errors. Raises Retryable if that can't be guaranteed. Open connections continue.
        Applying the same snapshot again retries what has failed.
        """

    async def attach(self, request: AttachRequest, snapshot: ClusterSnapshot) -> AttachResult:
        """Connect a task to its networks, all of which are in the snapshot. If it is attached
        already, only what is missing is added. Raises Retryable."""

    async def detach(self, task_ids: Iterable[TaskId]) -> None:
        """Remove everything that belongs to these tasks. Idempotent. Raises Retryable."""

    async def attached(self) -> frozenset[TaskId]:
        """The tasks of which something really exists, whatever this process remembers."""

    async def is_busy(self, task_id: TaskId, address: str) -> bool:
        """Whether a TCP connection to a task of this node has work on it, as far as is known; see
        `skep.domain.messages.attach.BusyRequest`."""

    async def probe(
        self, task_id: TaskId | None, address: str, port: int, deadline_s: float
    ) -> int:
        """Connect to an endpoint as this task would, or (None) the node for a published port;
        returns how many ns that took. Raises OSError, TimeoutError."""

    async def differences(self) -> tuple[str, ...]:
        """Differences from the state that was applied, in words."""

    def facts(self) -> tuple[str, ...]:
        """Details of this plane for a person who looks for a fault."""

    async def close(self, drain_s: float) -> None:
        """Accept no more connections, and reset those that are still open after `drain_s`."""
