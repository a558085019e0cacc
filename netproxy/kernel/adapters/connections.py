"""Resets connections between this node (or its tasks) and the tasks of a lost node.

Implements `skep.netproxy.core.dataplane.Connections`.

In a task's namespace, connections are matched by peer address or by the ingress node that the
client connected through. The node's namespace contains host process connections, such as the
relay's, and forwarded published port connections. Forwarded connections have no local socket, so
their conntrack entries are deleted and `challenge` prompts each client to send a packet. That
packet reaches a different task, which responds with a reset.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Mapping, Set
from dataclasses import dataclass
from functools import partial

from skep.domain.address import NETPROXY_METRICS_PORT
from skep.domain.base import NetworkId, NodeId
from skep.domain.rows.objects import Attachment
from skep.netproxy.core.snapshot import LostNode
from skep.netproxy.kernel.adapters.open_connections import (
    DISCARD_PORT,
    KernelOpenConnections,
    Namespace,
    list_open,
)
from skep.netproxy.kernel.core.plan import KernelPlan
from skep.netproxy.kernel.links.core.names import is_address
from skep.netproxy.kernel.links.core.overlays import TaskLink
from skep.netproxy.kernel.nft.adapters import conntrack
from skep.netproxy.linux import resets
from skep.netproxy.linux.connections import is_alive
from skep.netproxy.linux.netns import run_each, run_inside
from skep.netproxy.linux.resets import ConnectionTuple
from skep.runtime.env import Env

log = logging.getLogger(__name__)

MAX_PROBED_TASKS = 2
# Challenges are repeated, because they and the resets that they cause may be lost.
CHALLENGE_RETRIES_S = (1.0, 1.0, 2.0, 4.0, 8.0)
# Limit per lost node. Any further connections are closed only by TCP keepalive, if it is enabled.
MAX_REMEMBERED_CONNECTIONS = 10_000


@dataclass(frozen=True, slots=True)
class _ConnectionFilter:
    """Criteria that match connections to a lost node's tasks.

    A connection matches by its peer address, or by its mark if it entered through that node.
    """

    hosts: frozenset[str]
    mark: int
    silent_ms: int


@dataclass(frozen=True, slots=True)
class _ResetResult:
    """The connections that were reset in one namespace.

    `connections` are addressed from the local end to the peer. `clients` are the affected clients
    of published ports.
    """

    connections: tuple[ConnectionTuple, ...] = ()
    clients: tuple[ConnectionTuple, ...] = ()
    error: OSError | None = None


class TaskConnections:
    """Kernel implementation of `Connections`.

    `state` returns the current plan and the links of each task.
    """

    def __init__(
        self, env: Env, state: Callable[[], tuple[KernelPlan, Mapping[str, tuple[TaskLink, ...]]]]
    ) -> None:
        self._env = env
        self._state = state
        self._ended: dict[NodeId, dict[Namespace, tuple[ConnectionTuple, ...]]] = {}

    async def is_reachable(self, node: LostNode, deadline_s: float) -> bool:
        """Return whether the lost node's host still responds on the network.

        A closed port would normally refuse the connection, but a firewall may drop the packets
        instead. The probes therefore target destinations that firewalls allow: the netproxy's
        metrics port and overlay network addresses.
        """
        plan, _ = self._state()
        # In a mesh, the node's own address may belong to another machine on this node's network.
        host = node.node.address if node.node.mesh is None else node.node.ingress_address
        targets = [(host, NETPROXY_METRICS_PORT)]
        if plan.ingress is not None:
            tasks = sorted(node.tasks.get(plan.ingress.network_id, ()))[:MAX_PROBED_TASKS]
            targets += [(host, DISCARD_PORT) for host in (node.node.ingress_address, *tasks)]
        probes = [
            self._env.spawn("lost", is_alive(*probe, deadline_s)) for probe in targets if probe[0]
        ]
        try:
            for done in asyncio.as_completed(probes):
                if await done:
                    return True
            return False
        finally:
            for probe in probes:
                probe.cancel()

    async def reset(self, node: LostNode, silent_s: float) -> None:
        plan, tasks = self._state()
        entry = node.node
        number = next((s.number for s in plan.sources if s.address == entry.ingress_address), 0)
        # Connections from tasks to a published port have the node's address as their source.
        node_addresses = frozenset(filter(is_address, entry.unique_addresses))
        jobs: dict[Namespace, partial[_ResetResult]] = {}
        for path, links in tasks.items():
            hosts = node_addresses.union(
                *(node.tasks.get(NetworkId(a.network_id), ()) for a in links)
            )
            jobs[path] = partial(
                _reset_in, path, _ConnectionFilter(hosts, number, int(silent_s * 1000))
            )
        if plan.ingress is not None:
            hosts = node.tasks.get(plan.ingress.network_id, frozenset())
            jobs[None] = partial(_reset_in, None, _ConnectionFilter(hosts, 0, int(silent_s * 1000)))
        results = dict(await asyncio.to_thread(run_each, jobs.items()))
        remembered = self._ended.setdefault(entry.node_id, {})
        capacity = MAX_REMEMBERED_CONNECTIONS
        for namespace, result in results.items():
            remembered[namespace] = result.connections[:capacity]
            capacity -= len(remembered[namespace])
        await self._challenge({path: result.clients for path, result in results.items()})
        count = sum(len(result.connections) for result in results.values())
        log.info("node=%s reset=%d", entry.node_id, count)
        for result in results.values():
            if result.error is not None:
                raise result.error

    async def finish(self, node_id: NodeId) -> None:
        await self._challenge(self._ended.pop(node_id, {}))

    async def find_open(self, addresses: Set[Attachment]) -> KernelOpenConnections:
        plan, tasks = self._state()
        by_network: dict[str, dict[str, Attachment]] = {}
        for item in addresses:
            by_network.setdefault(item.network_id, {})[item.address] = item
        # Only nodes connect to tasks on the ingress network.
        ingress_id = "" if plan.ingress is None else plan.ingress.network_id
        hosts: dict[Namespace, dict[str, Attachment]] = {None: by_network.pop(ingress_id, {})}
        for path, links in tasks.items():
            networks = (by_network.get(link.network_id, {}) for link in links)
            hosts[path] = {host: item for network in networks for host, item in network.items()}
        connections = await asyncio.to_thread(
            lambda: {path: list_open(path, items) for path, items in hosts.items() if items}
        )
        return KernelOpenConnections(connections, self._challenge)

    async def _challenge(self, ends: Mapping[Namespace, tuple[ConnectionTuple, ...]]) -> None:
        jobs = [
            (path, partial(_challenge_in, path, connections))
            for path, connections in ends.items()
            if connections
        ]

        async def retry() -> None:
            for delay_s in CHALLENGE_RETRIES_S:
                await self._env.clock.sleep(delay_s)
                await asyncio.to_thread(run_each, jobs)

        if jobs:
            await asyncio.to_thread(run_each, jobs)
            self._env.spawn("challenge", retry())


def _reset_in(namespace: Namespace, lost: _ConnectionFilter) -> _ResetResult:
    try:
        return run_inside(namespace, partial(_reset, lost, has_clients=namespace is None))
    except FileNotFoundError:
        return _ResetResult()  # The task has exited.
    except OSError as error:
        return _ResetResult(error=error)


def _reset(lost: _ConnectionFilter, *, has_clients: bool) -> _ResetResult:
    flows = {flow.client: flow for flow in conntrack.translated_flows(lost.hosts)}
    local: set[ConnectionTuple] = set()

    def is_lost(ends: ConnectionTuple) -> bool:
        if (plain := ends._replace(mark=0)) in flows:
            local.add(plain)
            return True
        return ends.peer_host in lost.hosts or (bool(lost.mark) and ends.mark == lost.mark)

    connections, failure = [], None
    try:
        for ends in resets.destroy(is_lost, lost.silent_ms):
            flow = flows.get(ends._replace(mark=0))
            connections.append(ends if flow is None else flow.backend.reverse())
    except OSError as error:
        failure = error
    forwarded = (
        [flow for client, flow in flows.items() if client not in local] if has_clients else []
    )
    conntrack.delete_flows(forwarded)
    connections += [flow.backend.reverse() for flow in forwarded]
    return _ResetResult(
        tuple(connections), tuple(flow.client.reverse() for flow in forwarded), failure
    )


def _challenge_in(namespace: Namespace, ends: tuple[ConnectionTuple, ...]) -> None:
    with contextlib.suppress(OSError):  # The task has exited.
        run_inside(namespace, partial(resets.challenge, ends))
