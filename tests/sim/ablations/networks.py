"""Ablations of network safeguards."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import NodeId, TaskId
from skep.domain.rows.objects import Task
from skep.manager.orchestration.allocator.core import networks as allocator
from skep.manager.orchestration.endpoints.core import projection
from skep.manager.orchestration.endpoints.core.feed import EndpointFeed
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.endpoint_watcher.actor import EndpointWatcher
from skep.netproxy.endpoint_watcher.core.endpoints import PlaneApplied
from skep.netproxy.kernel.core import subnets
from skep.netproxy.network import node as network
from skep.netproxy.network.core.dead_nodes import DeadNodeTracker, Step
from skep.netproxy.network.dead_nodes import DeadNodeProber
from skep.netproxy.network.saved import load_attachments
from skep.worker.core import stopping
from skep.worker.core.events import EventTime
from skep.worker.core.final_status import NEVER_STARTED, StopCause
from skep.worker.core.task import TaskMachine
from skep.worker.engine.network import TaskNetwork


def drain_only_published_ports(patch: pytest.MonkeyPatch) -> None:
    """Drain only tasks that have a published port."""
    has_clients = stopping.has_clients
    patch.setattr(
        stopping, "has_clients", lambda of, state: bool(of.spec.ports) and has_clients(of, state)
    )


def name_only_serving_tasks(patch: pytest.MonkeyPatch) -> None:
    """Give a task its own names only while it serves traffic."""
    patch.setattr(projection, "rank_tasks", lambda tasks, lost: {task.id: 0 for task in tasks})


def skip_idle_wait(patch: pytest.MonkeyPatch) -> None:
    """Stop a task as soon as no netproxy routes to it, even with requests in flight."""

    async def return_immediately(self: TaskNetwork, task: Task, report: object) -> None: ...

    patch.setattr(TaskNetwork, "wait_until_idle", return_immediately)


def acknowledge_early(patch: pytest.MonkeyPatch) -> None:
    """Acknowledge a version while it is still being applied."""
    apply = EndpointWatcher._apply

    async def early(self: EndpointWatcher, snapshot: ClusterSnapshot) -> PlaneApplied:
        self.env.spawn("late", apply(self, snapshot))
        return PlaneApplied(self.env.now(), snapshot.version)

    patch.setattr(EndpointWatcher, "_apply", early)


def skip_full_state(patch: pytest.MonkeyPatch) -> None:
    """Send only the known changes, even if there is a gap since the client's version."""
    update_since = EndpointFeed.update_since

    def partial(self: EndpointFeed, version: int, *arguments: Any) -> list[bytes]:
        if 0 < version <= self.version:
            self._floor = 0
        return update_since(self, version, *arguments)

    patch.setattr(EndpointFeed, "update_since", partial)


def detach(patch: pytest.MonkeyPatch) -> None:
    """Leave an exited task attached to its networks until the agent restarts."""

    async def forget(self: TaskNetwork, task_id: TaskId) -> None:
        self._live.discard(task_id)

    patch.setattr(TaskNetwork, "detach", forget)


def skip_take_over(patch: pytest.MonkeyPatch) -> None:
    """Do not tell the netproxy which tasks exist."""
    patch.setattr(TaskNetwork, "take_over", lambda self, live, engine: self._live.update(live))


def persisted_attachments(patch: pytest.MonkeyPatch) -> None:
    """Start the netproxy without its saved attachments."""
    patch.setattr(network, "load_attachments", lambda *_: ((), True))


def ignore_unreadable_attachments(patch: pytest.MonkeyPatch) -> None:
    """Treat unreadable attachments as if there were none."""
    patch.setattr(network, "load_attachments", lambda *of: (load_attachments(*of)[0], True))


def skip_preparation_cleanup(patch: pytest.MonkeyPatch) -> None:
    """Forget a task that never started, without undoing its preparation."""
    start_stopping = TaskMachine._start_stopping

    def finish_immediately(self: TaskMachine, at: EventTime, cause: StopCause) -> None:
        if (
            cause is StopCause.WANTED
            and self.status.state.value == "ready"
            and not self._calls.busy
        ):
            self._finish(at, NEVER_STARTED)
        else:
            start_stopping(self, at, cause)

    patch.setattr(TaskMachine, "_start_stopping", finish_immediately)


def growth(patch: pytest.MonkeyPatch) -> None:
    """Never expand a network."""
    patch.setattr(allocator, "expand_network", lambda view, row, cursor: ("so it was made", cursor))


def skip_subnet_routes(patch: pytest.MonkeyPatch) -> None:
    """Do not add routes for new subnets to running tasks."""
    patch.setattr(subnets, "has_new_subnets", lambda *_: False)


def assume_unreachable(patch: pytest.MonkeyPatch) -> None:
    """Treat every lost node's machine as unreachable."""
    _override_probe_result(patch, is_reachable=False)


def ignore_isolation(patch: pytest.MonkeyPatch) -> None:
    """Let an isolated node conclude that a lost node's machine is unreachable."""
    _override_probe_result(patch, is_isolated=False)


def _override_probe_result(patch: pytest.MonkeyPatch, **overrides: bool) -> None:
    record_probe = DeadNodeTracker.record_probe

    def record_overridden(
        self: DeadNodeTracker, now: float, node_id: NodeId, **found: bool
    ) -> Step:
        return record_probe(self, now, node_id, **{**found, **overrides})

    patch.setattr(DeadNodeTracker, "record_probe", record_overridden)


def resets(patch: pytest.MonkeyPatch) -> None:
    """Leave connections to an unreachable machine open."""
    patch.setattr(DeadNodeProber, "_reset", _nothing)


def keep_remote_ends(patch: pytest.MonkeyPatch) -> None:
    """Let a returning machine keep its ends of connections that its peers have reset."""
    patch.setattr(DeadNodeProber, "_finish", _nothing)


async def _nothing(self: DeadNodeProber, _: object, **__: object) -> None: ...
