"""Coordinates a node's data plane, DNS records and attached tasks.

Updates from the endpoint watcher and calls from the node's worker are handled one at a time. An
attachment is written to disk before any resources are created for it, so after a crash the next
process can find whatever was left behind.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import sys
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from dataclasses import replace
from typing import Protocol, TypeVar

from skep.domain.base import ClusterId, NetworkId, NodeId, Pairs, TaskId, encode
from skep.domain.messages.attach import AttachRequest, AttachResponse
from skep.domain.messages.endpoints import (
    Diagnosis,
    NetworkEntry,
    NetworkQuery,
    NodeEntry,
    RouterFiles,
)
from skep.domain.messages.netproxy_errors import NetproxyError, node_error, service_error
from skep.domain.messages.preflight import ExchangeResult, ProbeExchange
from skep.domain.rows.datapaths import PathCheck
from skep.errors import CallError, Code, Rejected, Retryable
from skep.netproxy.core.addressing import TASK_DNS
from skep.netproxy.core.dataplane import AttachResult, Dataplane
from skep.netproxy.core.peers import Callers
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.dns.core.protocol import Listen, ScopeError
from skep.netproxy.dns.core.resolv import resolv_conf
from skep.netproxy.dns.core.zones import NetworkZone
from skep.netproxy.network.checks import DriftChecker, find_unreachable, select_targets
from skep.netproxy.network.core.attachments import (
    FORGOTTEN_S,
    SET_LIMIT,
    Attached,
    Attachments,
    DnsAddresses,
    ForgottenTasks,
    conflicting_tasks,
    is_missing_names,
    stacks_of,
    zones_of,
)
from skep.netproxy.network.core.names import ZoneBuilder, lookup
from skep.netproxy.network.core.own_names import OwnZones
from skep.netproxy.network.core.renumbering import iter_renumbered, with_current_address
from skep.netproxy.network.core.routed_ports import RoutedPorts
from skep.netproxy.network.dead_nodes import DeadNodeProber
from skep.netproxy.network.departures import DepartureWatcher
from skep.netproxy.network.explain import NameDiagnoser
from skep.netproxy.network.holding import LazyHolder
from skep.netproxy.network.saved import (
    ATTACHMENTS_FILE,
    ATTACHMENTS_FORMAT,
    SavedAttachments,
    load_attachments,
)
from skep.netproxy.paths.monitor import PathMonitor
from skep.runtime.env import Env

log = logging.getLogger(__name__)
T = TypeVar("T")
Errors = tuple[NetproxyError, ...]

# A DNS update takes milliseconds. A hung DNS process is killed and replaced, but the data plane
# does not wait for that.
DNS_TIMEOUT_S = 5.0
# Managers send a task's names when it is assigned, along with its networks if they are new to this
# node. The worker may learn about the task slightly earlier.
NETWORK_WAIT_S = 1.0
# A task with its own namespace is reachable on all of its networks, so it listens on the wildcard
# address.
EVERY_ADDRESS = "0.0.0.0"


class NameServer(Protocol):
    """A DNS server for task networks; see `skep.netproxy.dns.adapters.client`."""

    async def apply(
        self, zones: Iterable[NetworkZone], scopes: Iterable[Listen]
    ) -> tuple[ScopeError, ...]:
        """Replace the served zones and scopes, and return the scopes that failed.

        Raises:
            Retryable: The state of the server is unknown.
            Rejected: A name is invalid.
        """


class NodeNetwork:
    """Manages the data plane, DNS records and task attachments of one node.

    If tasks share the node's namespace, `dns_address` returns the DNS server address for a zone set
    number.
    """

    def __init__(
        self,
        env: Env,
        identity: tuple[ClusterId, NodeId],
        plane: Dataplane,
        names: NameServer,
        dns_address: Callable[[int], tuple[str, int]] | None,
    ) -> None:
        self._env = env
        self._cluster_id, self._node_id = identity
        self._plane = plane
        self._server = names
        self._dns = DnsAddresses(dns_address)
        self._names = ZoneBuilder(plane.addressing)
        self._own_zones = OwnZones()
        self._snapshot = ClusterSnapshot()
        self._has_snapshot = False
        # The networks received from managers, and an event that is set on the next update.
        self._received_networks: Mapping[NetworkId, NetworkEntry] = {}
        self._networks_changed = asyncio.Event()
        self._is_saved = True
        # Tasks that were removed but could not be detached yet.
        self._leaving: dict[TaskId, Attached] = {}
        # A handler outlives its canceled call briefly, so a detach must stop the earlier attaches.
        self._pending_attaches: dict[object, TaskId] = {}
        self._results: dict[TaskId, AttachResult] = {}
        # Set when the last task leaves a network that is still in the data plane. The managers may
        # never send another update that would remove it.
        self._has_idle_network = False
        self._lock = asyncio.Lock()
        saved, is_complete = load_attachments(env.disk, self._node_id, self._cluster_id)
        # Only tasks that share the node's namespace need numbered addresses.
        self.attached = Attachments(saved, SET_LIMIT if self._dns.are_shared else sys.maxsize)
        self._forgotten = ForgottenTasks(
            is_recovering=not is_complete, waits_until=env.now() + FORGOTTEN_S
        )
        self._routed_ports = RoutedPorts()
        self.zones: dict[NetworkId, NetworkZone] = {}
        self.checks = DriftChecker(env, plane)
        self.paths = PathMonitor(env, self._node_id)
        self.dead_nodes = DeadNodeProber(env, self._node_id, plane, self.paths.find_allowance_s)
        self.departures = DepartureWatcher(env, plane, self.paths.find_allowance_s, self._lock)
        self.holder = LazyHolder(self.attached, self._results)
        # Called with each snapshot, as part of applying it. Returns further errors.
        self.on_applied: Callable[[ClusterSnapshot], Awaitable[Errors]] | None = None
        self.find_warnings: Callable[[], Awaitable[tuple[str, ...]]] | None = None
        self.run_exchange: Callable[[ProbeExchange], Awaitable[ExchangeResult | None]] | None = None
        self.on_router_files: Callable[[RouterFiles], None] = lambda files: None
        self.on_lost_nodes: Callable[[Collection[NodeId]], None] = lambda node_ids: None

    async def apply(self, snapshot: ClusterSnapshot) -> tuple[NetproxyError, ...]:
        """Apply a snapshot to the data plane and DNS, with the guarantees of `Dataplane.apply`."""
        self.departures.set_snapshot(snapshot)
        async with self._lock:
            self._received_networks = snapshot.networks
            self._networks_changed.set()
            self._networks_changed = asyncio.Event()
            self.dead_nodes.set_snapshot(snapshot)
            snapshot = replace(snapshot, avoided=self.paths.avoided)
            self._renumber(snapshot)
            self._update(snapshot)
            # In the relay data plane, a new process has no existing state that tasks depend on.
            is_early = not self._dns.are_shared and self._env.now() < self._forgotten.waits_until
            if self._forgotten.is_recovering and is_early:
                self._is_saved = False
                await self._save()
                raise Retryable("waiting for the worker to reattach the running tasks")
            self._has_snapshot = True
            problems = await self._reattach()
            with contextlib.suppress(Retryable):  # The next process can renumber the tasks again.
                await self._save()
            requests = (task.request for task in self.attached.by_task.values())
            self._routed_ports.update(requests, snapshot.services)
            self._snapshot = await self.holder.divert(self._snapshot)
            snapshot = replace(snapshot, services=self._snapshot.services)
            problems += self.holder.errors
            self._has_idle_network = False
            # Update the data plane and DNS concurrently, so that one cannot delay the other.
            applying = self._env.spawn("plane", _outcome(self._plane.apply(self._snapshot)))
            dns_result = await _outcome(self._apply_names())
            plane_result = await applying
            self.paths.set_snapshot(self._snapshot)
            if isinstance(plane_result, Retryable):
                raise plane_result
            scopes = {} if isinstance(dns_result, Retryable) else dns_result
            dns_errors = (node_error(f"names: {scope}: {why}") for scope, why in scopes.items())
            errors = tuple(
                dict.fromkeys((*problems, *dns_errors, *plane_result, *self.checks.drift))
            )
            self.checks.record_applied(self._snapshot, has_errors=bool(errors))
        # The router does not use DNS, so it must get the tasks either way.
        errors += () if self.on_applied is None else await self.on_applied(snapshot)
        if isinstance(dns_result, Retryable):
            raise dns_result
        return errors

    @property
    def own_entry(self) -> NodeEntry | None:
        """This node in the latest snapshot."""
        return self._snapshot.nodes.get(self._node_id)

    @property
    def service_ports(self) -> tuple[int, ...]:
        """The ports on this node that the operator has allowed services to use."""
        own = self.own_entry
        return () if own is None else own.service_ports

    @property
    def has_ingress_address(self) -> bool:
        """Whether the managers have given this node its address on the ingress network."""
        own = self.own_entry
        return own is not None and bool(own.ingress_address)

    def callers_of(self, task_id: TaskId) -> Callers:
        """Return the peers and routers of a task, which are known only while it is attached."""
        if (attached := self.attached.by_task.get(task_id)) is None:
            return Callers()
        return self._routed_ports.find_callers(attached.request, self._snapshot)

    def set_lost_nodes(self, node_ids: Collection[NodeId] | None) -> None:
        self.dead_nodes.report(node_ids)
        self.paths.set_lost_nodes(node_ids)
        if node_ids is not None:
            self.on_lost_nodes(node_ids)

    def route(self, files: RouterFiles) -> None:
        self.on_router_files(files)

    def _renumber(self, snapshot: ClusterSnapshot) -> None:
        """Record the new addresses of tasks whose network has moved, for `_reattach` to apply."""
        for request in tuple(iter_renumbered(self.attached.by_task.values(), snapshot)):
            networks = self.attached.by_task[request.task_id].networks
            self.attached.add(request, [snapshot.networks.get(n.network_id, n) for n in networks])
            self._results.pop(request.task_id, None)
            self._is_saved = False

    def _update(self, snapshot: ClusterSnapshot) -> None:
        """Store the snapshot, merged with the local state of attached tasks."""
        self._snapshot = replace(
            snapshot,
            networks=self.attached.entries(self._received_networks),
            here=self.attached.networks(),
            tasks=frozenset(self.attached.by_task),
        )
        self.zones = self._names.zones(self._snapshot, self.attached.stacks())

    async def attach(self, request: AttachRequest) -> AttachResponse:
        """Attach a task to its networks.

        Raises:
            CallError: UNAVAILABLE if a network, service or owner is not known on this node yet,
                or if the task is detached while this call waits.
            Retryable: A local operation failed.
        """
        if request.joins:
            async with self._lock:
                return await self._join(request)
        call = object()
        self._pending_attaches[call] = request.task_id
        try:
            with contextlib.suppress(TimeoutError):
                await self._env.clock.within(NETWORK_WAIT_S, self._await_networks(request))
            async with self._lock:
                if call not in self._pending_attaches:
                    raise CallError(Code.UNAVAILABLE, "the task was detached during this request")
                return await self._attach_or_replace(request)
        finally:
            self._pending_attaches.pop(call, None)

    async def _attach_or_replace(self, request: AttachRequest) -> AttachResponse:
        """Attach a task, after detaching whatever still has its addresses."""
        if (missing := self._missing_network(request)) is not None:
            reason = f"network {missing} is not known on this node yet"
            raise CallError(Code.UNAVAILABLE, reason)
        current = self.attached.by_task.get(request.task_id)
        request = with_current_address(request, current, self._snapshot)
        request = request if current is None else request.with_needs_of(current.request)
        if request.names:
            # This may be the stack's first task on this node.
            stacks = self.attached.stacks() | stacks_of(request)
            self.zones = self._names.zones(self._snapshot, stacks)
        vips = tuple((name, self._address_of(request, name)) for name in sorted(request.names))
        existing = (*self.attached.by_task.values(), *self._leaving.values())
        if stale := conflicting_tasks(request, existing):
            # An address belongs to one task at a time, so these tasks have exited.
            log.warning("attached=stale tasks=%s", ",".join(stale))
            await self._detach(stale)
        previous = self.attached.by_task.get(request.task_id)
        previous = previous or self._leaving.get(request.task_id)
        if previous is not None and previous.request.attachments != request.attachments:
            # The task has inherited its slot's addresses before it started.
            await self._detach((request.task_id,))
        return await self._attach(request, vips)

    async def _join(self, dependent: AttachRequest) -> AttachResponse:
        """Prepare an owner's namespace for a dependent. A namespace is never created for it."""
        owners = (i for i, result in self._results.items() if result.namespace == dependent.joins)
        if (owner_id := next(owners, None)) is None:
            raise CallError(Code.UNAVAILABLE, "the task's owner is not attached on this node")
        return await self._attach(
            self.attached.by_task[owner_id].request.with_needs_of(dependent), ()
        )

    async def _attach(self, request: AttachRequest, vips: Pairs) -> AttachResponse:
        attached = self.attached.by_task.get(request.task_id)
        if attached is None or attached.request != request:
            networks = (self._snapshot.networks[a.network_id] for a in request.attachments)
            attached = self.attached.add(request, networks)
            self._update(self._snapshot)
            self._is_saved = False
        await self._save()
        result = await self._plane.attach(request, self._snapshot)
        self._results[request.task_id] = result
        await self.holder.sync_tasks()
        self.paths.set_snapshot(self._snapshot)
        errors = await self._apply_names()
        scope = self._dns.scope_id(attached)
        if scope in errors:
            raise Retryable(f"cannot serve DNS for the task: {errors[scope]}")
        log.info("task=%s attached=%d", request.task_id, len(request.attachments))
        return self._response(attached, result, vips)

    async def detach(self, task_ids: tuple[TaskId, ...]) -> None:
        """Detach tasks and remove all of their network resources.

        Raises:
            Retryable: A local operation failed.
        """
        self._reject_attaches(set(task_ids))
        async with self._lock:
            await self._detach(task_ids)

    def _reject_attaches(self, task_ids: set[TaskId]) -> None:
        """Make the pending attaches of some tasks fail."""
        pending = self._pending_attaches.items()
        self._pending_attaches = {call: id_ for call, id_ in pending if id_ not in task_ids}

    async def hold(self, task_ids: tuple[TaskId, ...]) -> tuple[TaskId, ...]:
        """Detach every task except `task_ids`, and return the tasks that must be attached again.

        Raises:
            Retryable: A local operation failed.
        """
        self._reject_attaches(set(self._pending_attaches.values()).difference(task_ids))
        async with self._lock:
            was_recovering = self._forgotten.is_recovering
            orphaned = await self._plane.attached() - set(task_ids)
            stale = sorted({*self.attached.all_except(set(task_ids)), *orphaned})
            if stale:
                log.info("attached=stale tasks=%s", ",".join(stale))
                await self._detach(tuple(stale))
            unknown = self._forgotten.to_attach(set(task_ids) - self.attached.by_task.keys())
            if self._forgotten.is_recovering != was_recovering:
                self._is_saved = False
                await self._save()
            return unknown

    async def audit(self) -> None:
        """Check and repair the data plane, both periodically and shortly after local changes."""
        while True:
            is_regular = await self.checks.wait_until_due()
            try:
                async with self._lock:
                    if is_regular:
                        await self._detach_orphans()
                    if self._has_snapshot:
                        if self._has_idle_network:
                            await self._plane.apply(self._snapshot)
                            self._has_idle_network = False
                        await self.checks.run(lambda: self._plane.apply(self._snapshot))
            except (Retryable, OSError) as error:
                log.error("audit=failed why=%r", str(error))

    async def _detach_orphans(self) -> None:
        if self._forgotten.is_recovering:
            return
        orphaned = await self._plane.attached() - set(self.attached.by_task)
        if orphaned:
            log.warning("attached=stale tasks=%s", ",".join(sorted(orphaned)))
            await self._plane.detach(sorted(orphaned))

    async def diagnose(self, question: NetworkQuery) -> Diagnosis:
        if question.exchange is not None:
            result = await self.run_exchange(question.exchange) if self.run_exchange else None
            return Diagnosis(query_id=question.id, node_id=self._node_id, exchange=result)
        async with self._lock:
            differences = tuple(map(str, await self._plane.differences()))
        if differences:
            self.checks.request_check()
        name_result, paths = None, PathCheck()
        if not question.name:
            probe_targets = select_targets(self._snapshot, self._node_id, self._plane)
            reach = self._env.spawn(
                "reach", find_unreachable(self._env, self._plane, probe_targets)
            )
            paths, unreachable = await self.paths.check(), await reach
            # A failed path explains unreachable tasks more precisely.
            differences += () if paths.problems else unreachable
        if question.name and question.task_id is not None:
            attached = self.attached.by_task.get(question.task_id)
            own = self._own_zones.get(question.task_id)
            diagnoser = NameDiagnoser(
                self._env, self._plane, self._snapshot, self.zones, self.paths.explain
            )
            name_result = await diagnoser.explain(question.name, question.task_id, attached, own)
        count = len(self.attached.by_task)
        return Diagnosis(
            query_id=question.id,
            node_id=self._node_id,
            plane=self._plane.name,
            differences=differences,
            details=(
                f"{count} attached task{'' if count == 1 else 's'}",
                *self._plane.facts(),
                *self.paths.facts(),
            ),
            resolution=name_result,
            paths=PathCheck(problems=paths.problems),
            warnings=await self.find_warnings() if self.find_warnings and not question.name else (),
        )

    async def _detach(self, task_ids: tuple[TaskId, ...]) -> None:
        for task_id in task_ids:
            if (attached := self.attached.by_task.get(task_id)) is not None:
                self._leaving[task_id] = attached
        if self.attached.drop(task_ids):
            self._is_saved = False
        # Save first, so that the next process does not attach them again.
        await self._save()
        for task_id in task_ids:
            self._results.pop(task_id, None)
        before = self._snapshot.here
        self._update(self._snapshot)
        if self._snapshot.here != before:
            self._has_idle_network = True
            self.paths.set_snapshot(self._snapshot)
            self.checks.request_check()
        # Update DNS first, because an open socket would keep the namespace alive.
        with contextlib.suppress(Retryable):
            await self._apply_names()
        await self.holder.sync_tasks()
        await self._plane.detach(task_ids)
        for task_id in task_ids:
            self._leaving.pop(task_id, None)

    async def _reattach(self) -> tuple[NetproxyError, ...]:
        """Reattach the tasks saved by a previous process.

        Failures are retried on the next `apply`.
        """
        problems = []
        for task_id, attached in self.attached.by_task.items():
            if task_id in self._results:
                continue
            try:
                self._results[task_id] = await self._plane.attach(attached.request, self._snapshot)
            except (Retryable, ValueError) as error:
                # A corrupt file may still decode but contain an invalid address.
                name = attached.request.service_name
                problems.append(service_error(name, f"failed to attach task {task_id}: {error}"))
        return tuple(problems)

    async def _await_networks(self, request: AttachRequest) -> None:
        """Wait for a task's networks and names, so that it can resolve itself once it starts."""
        while request.task_id not in self.attached.by_task and (
            self._missing_network(request) or is_missing_names(request, self._snapshot.services)
        ):
            await self._networks_changed.wait()

    def _missing_network(self, request: AttachRequest) -> NetworkId | None:
        """Return a requested network that has not been received from the managers yet, if any.

        A network that was learned only from another local task counts as missing, because this node
        may no longer have the network's services.
        """
        if request.task_id in self.attached.by_task:
            return None
        needed = (item.network_id for item in request.attachments)
        return next((item for item in needed if item not in self._received_networks), None)

    def _address_of(self, request: AttachRequest, name: str) -> str:
        match = lookup(self.zones, zones_of(request), name)
        if match is None or not match[1].addresses:
            raise CallError(
                Code.UNAVAILABLE,
                f"service {name!r} not found on the task's networks (it may not exist yet)",
            )
        return match[1].addresses[0]

    async def _apply_names(self) -> dict[str, str]:
        """Update the DNS server, and return the errors by scope. Raises Retryable on failure."""
        try:
            namespaces = {task_id: result.namespace for task_id, result in self._results.items()}
            tasks, snapshot = self.attached.by_task.values(), self._snapshot
            requests = () if self._dns.are_shared else (task.request for task in tasks)
            own = self._own_zones.build(requests, snapshot.services, self.zones)
            listens = self._dns.listens(
                tasks, namespaces, snapshot.networks, own, snapshot.services
            )
            zones = itertools.chain(self.zones.values(), *own.values())
            applying = self._server.apply(tuple(zones), listens)
            errors = await self._env.clock.within(DNS_TIMEOUT_S, applying)
        except TimeoutError:
            raise Retryable(
                f"names: the DNS process did not respond within {DNS_TIMEOUT_S:g} s"
            ) from None
        except (Retryable, Rejected) as error:
            raise Retryable(f"names: {error}") from error
        return {e.scope_id: e.reason for e in errors}

    def _response(
        self, attached: Attached, result: AttachResult, vips: tuple[tuple[str, str], ...]
    ) -> AttachResponse:
        request = attached.request
        host, port = self._dns.address(attached)
        host_entry = "".join(f"{a.address}\t{request.hostname}\n" for a in request.attachments[:1])
        return AttachResponse(
            namespace=result.namespace,
            cgroup=result.cgroup,
            # resolv.conf cannot specify a port.
            resolv_conf=resolv_conf(host) if port == TASK_DNS[1] else "",
            hosts=f"127.0.0.1\tlocalhost\n::1\tlocalhost\n{host_entry if request.hostname else ''}",
            dns=f"{host}:{port}",
            vips=vips,
            address=EVERY_ADDRESS if result.namespace else "",
        )

    async def _save(self) -> None:
        """Write the attachments to disk if they changed. Raises Retryable on failure."""
        if self._is_saved:
            return
        saved = SavedAttachments(
            format=ATTACHMENTS_FORMAT,
            cluster_id=self._cluster_id,
            node_id=self._node_id,
            attached=tuple(self.attached.by_task.values()),
            is_partial=self._forgotten.is_recovering,
        )
        try:
            await self._env.disk.replace(ATTACHMENTS_FILE, encode(saved))
        except OSError as error:
            raise Retryable(f"failed to save attachments: {error}") from error
        self._is_saved = True


async def _outcome(work: Awaitable[T]) -> T | Retryable:
    """Await `work` and return its result, or the Retryable error that it raised."""
    try:
        return await work
    except Retryable as error:
        return error
