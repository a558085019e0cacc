"""Periodic drift detection and repair for the data plane.

Kernel state can also be changed from outside, for example by a firewall restart or an
administrator. Drift that cannot be repaired is reported to the managers, because an unreachable
service has not converged.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from skep.domain.base import NodeId
from skep.domain.messages.netproxy_errors import NetproxyError, node_error
from skep.domain.spec.service import PortMode, Protocol
from skep.errors import Retryable
from skep.netproxy.core.dataplane import Dataplane
from skep.netproxy.core.deltamap import changed
from skep.netproxy.core.snapshot import ClusterSnapshot, strip_tasks
from skep.runtime.env import Env

log = logging.getLogger(__name__)

# External changes are repaired within this time.
PERIOD_S = 60.0
# A check reads the whole state and would delay a burst of updates, so wait for a quiet period.
QUIET_S = 1.0


class DriftChecker:
    """Schedules and runs drift checks on the data plane.

    `drift` holds the differences that the last check could not repair. `on_drift_changed` is called
    whenever they change.
    """

    def __init__(self, env: Env, plane: Dataplane) -> None:
        self._env = env
        self._plane = plane
        self._has_changed = asyncio.Event()
        self._regular_at: float | None = None
        self._applied: ClusterSnapshot | None = None
        self.drift: tuple[NetproxyError, ...] = ()
        self.on_drift_changed: Callable[[], None] = lambda: None

    def request_check(self) -> None:
        """Schedule an early check after a data plane update."""
        self._has_changed.set()

    def record_applied(self, snapshot: ClusterSnapshot, *, has_errors: bool) -> None:
        """Schedule an early check, unless an update has only changed other nodes or their tasks.

        Such updates become more frequent as the cluster grows, and so does the cost of a check.
        """
        before, self._applied = self._applied, snapshot
        # A version is applied again after a failure, such as that of a path.
        is_repeated = before is not None and before.version == snapshot.version
        if before is None or is_repeated or has_errors or _has_local_changes(before, snapshot):
            self.request_check()

    async def wait_until_due(self) -> bool:
        """Wait until the next check is due.

        Returns True for a periodic check, and False for one triggered by an update.
        """
        if self._regular_at is None:
            self._regular_at = self._env.now()
        at = self._regular_at + PERIOD_S
        with contextlib.suppress(TimeoutError):
            await self._env.clock.within(max(0.0, at - self._env.now()), self._wait_for_quiet())
        if self._env.now() < at:
            return False
        self._regular_at = self._env.now()
        return True

    async def _wait_for_quiet(self) -> None:
        await self._has_changed.wait()
        while self._has_changed.is_set():
            self._has_changed.clear()
            await self._env.clock.sleep(QUIET_S)

    async def run(self, repair: Callable[[], Awaitable[tuple[NetproxyError, ...]]]) -> None:
        """Detect drift, repair it, and check again.

        Args:
            repair: Reapplies the desired state. Returns its errors, or raises Retryable.

        Raises:
            Retryable: The data plane could not be inspected. OSError is also possible.
        """
        drift = await self._plane.differences()
        for difference in drift:
            if difference not in self.drift:
                log.warning("difference=%r", str(difference))
        if drift:
            try:
                problems = await repair()
            except Retryable as error:
                problems = (node_error(str(error)),)
            for problem in problems:
                log.error("audit=incomplete why=%r", str(problem))
            drift = await self._plane.differences()
        is_new = set(drift) != set(self.drift)
        self.drift = drift
        if is_new:
            self.on_drift_changed()


def _has_local_changes(before: ClusterSnapshot, after: ClusterSnapshot) -> bool:
    """Return whether this node's tasks, the networks, or the settings of a service differ."""
    if (before.tasks, before.networks) != (after.tasks, after.networks):
        return True
    keys = changed(before.services, after.services)
    pairs = ((before.services.get(key), after.services.get(key)) for key in keys)
    return any(not old or not new or strip_tasks(old) != strip_tasks(new) for old, new in pairs)


# Detects nodes that published-port traffic from this node cannot reach. Managers cannot see this,
# because a firewall between two workers still lets both reach the managers.

# A firewall that blocks a port usually blocks it for many nodes, so a sample is enough.
NODES_LIMIT = 20
# Time for several attempts on a slow or lossy path, within the managers' diagnosis timeout.
PROBE_TIMEOUT_S = 2.7
_SHARED = (Protocol.TCP, PortMode.INGRESS)


class Target(NamedTuple):
    """A task on another node to probe."""

    node: str
    task: str
    address: str
    port: int
    is_mesh: bool = False


def select_targets(snapshot: ClusterSnapshot, own_id: NodeId, plane: Dataplane) -> list[Target]:
    """Select one probe target on each node that serves a published port.

    At most `NODES_LIMIT` nodes are chosen, in ID order starting after this node, so that every node
    is probed by some peer. The relay data plane has no targets, because all its nodes are on this
    machine.
    """
    if plane.name == "relay":
        return []
    ingress = next((i for i, item in snapshot.networks.items() if item.is_ingress), None)
    by_node: dict[NodeId, Target] = {}
    for service in snapshot.services.values():
        shared = (p for p in service.ports if (p.protocol, p.mode) == _SHARED)
        port = next((item.target for item in shared), None)
        for endpoint in service.endpoints if port is not None else ():
            node = snapshot.nodes.get(endpoint.node_id)
            if node is None or node.node_id == own_id or node.node_id in by_node:
                continue
            if ingress is not None and (address := plane.addressing.task(endpoint, ingress)):
                assert port is not None
                by_node[node.node_id] = Target(
                    node.name, endpoint.name, address, port, node.mesh is not None
                )
    nearest = sorted(by_node, key=lambda node_id: (node_id < own_id, node_id))
    return [by_node[node_id] for node_id in nearest[:NODES_LIMIT]]


async def find_unreachable(env: Env, plane: Dataplane, targets: list[Target]) -> tuple[str, ...]:
    """Probe all targets, and return an error message for each unreachable target."""
    probes = [env.spawn("reach", _probe(env, plane, item)) for item in targets]
    if probes:
        await asyncio.wait(probes)
    return tuple(filter(None, (item.result() for item in probes)))


async def _probe(env: Env, plane: Dataplane, target: Target) -> str:
    try:
        await env.clock.within(
            PROBE_TIMEOUT_S, plane.probe(None, target.address, target.port, PROBE_TIMEOUT_S)
        )
    except ConnectionRefusedError:
        # Packets are getting through; the task may have just exited.
        return ""
    except OSError:
        port = (
            "51820 (netproxy's --wireguard-port)"
            if target.is_mesh
            else "4789 (netproxy's --vxlan-port)"
        )
        return (
            f"cannot reach {target.task} on {target.node} at {target.address}:{target.port}: "
            f"check whether a firewall blocks UDP port {port} between the two machines"
        )
    return ""
