"""A node's network as a whole: the data plane, the names, and the attached tasks.

The follower applies what managers have sent, and the node's worker makes calls; one thing is done
at a time. Attached tasks are on disk before anything is created for them, so that the next process
finds whatever this one leaves behind when it dies.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import sys
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import replace
from typing import Protocol, TypeVar

from skep.domain.base import ClusterId, NetworkId, NodeId, TaskId, encode
from skep.domain.messages.attach import AttachRequest, AttachResponse
from skep.domain.messages.endpoints import (
    Diagnosis,
    NetworkEntry,
    NetworkQuestion,
    RouterFiles,
)
from skep.errors import CallError, Code, Rejected, Retryable
from skep.netproxy.core.dataplane import AttachResult, Dataplane
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.dns.core.protocol import Listen, ScopeError
from skep.netproxy.dns.core.resolv import resolv_conf
from skep.netproxy.dns.core.zones import NetworkZone
from skep.netproxy.network.checks import Checks, targets, unreachable
from skep.netproxy.network.core.attachments import (
    FORGOTTEN_S,
    SET_LIMIT,
    TASK_DNS,
    Attached,
    Attachments,
    DnsAddresses,
    ForgottenTasks,
    in_place_of,
    stacks_of,
    zones_of,
)
from skep.netproxy.network.core.names import Names, lookup
from skep.netproxy.network.dead_nodes import LossWatch
from skep.netproxy.network.explain import Asker
from skep.netproxy.network.saved import (
    ATTACHMENTS_FILE,
    ATTACHMENTS_FORMAT,
    SavedAttachments,
    load_attachments,
)
from skep.runtime.env import Env

log = logging.getLogger(__name__)
T = TypeVar("T")

# An update of names takes milliseconds. A DNS process that hangs is killed and replaced; the data
# plane doesn't wait for that.
NAMES_S = 5.0
# Managers send a network with its services when its first task comes to this node, which the worker
# may learn a moment earlier.
NETWORKS_S = 1.0
# A task with a namespace of its own serves on each of its networks, and so listens on all.
EVERY_ADDRESS = "0.0.0.0"


class NameServer(Protocol):
    """Answers DNS queries; see `skep.netproxy.dns.adapters.client`."""

    async def apply(
        self, zones: Iterable[NetworkZone], scopes: Iterable[Listen]
    ) -> tuple[ScopeError, ...]:
        """Serve exactly these names; returns the scopes that failed. Raises Retryable if it isn't
        known what is served, and Rejected for invalid names."""


class NodeNetwork:
    """See the module. If tasks share the node's namespace, `dns_address` is the DNS server's
    address for a set of networks, by its number."""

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
        self._names = Names(plane.addressing)
        self._snapshot = ClusterSnapshot()
        self._has_snapshot = False
        # The networks that managers have sent, and an event for the next ones.
        self._sent: Mapping[NetworkId, NetworkEntry] = {}
        self._news = asyncio.Event()
        self._is_saved = True
        # Forgotten tasks that could not be detached yet.
        self._leaving: dict[TaskId, Attached] = {}
        self._results: dict[TaskId, AttachResult] = {}
        # The last task has left a network that the data plane still has. Managers may have no
        # further update that would remove it.
        self._has_idle_network = False
        self._lock = asyncio.Lock()
        known, is_whole = load_attachments(env.disk, self._node_id, self._cluster_id)
        # Only tasks that share the node's namespace need numbered addresses.
        self.attached = Attachments(known, SET_LIMIT if self._dns.are_shared else sys.maxsize)
        self._forgotten = ForgottenTasks(is_any=not is_whole, waits_until=env.now() + FORGOTTEN_S)
        self.zones: dict[NetworkId, NetworkZone] = {}
        self.checks = Checks(env, plane)
        self.losses = LossWatch(env, self._node_id, plane)
        self.lose = self.losses.report
        # Called with each snapshot that is applied, and part of it.
        self.on_applied: Callable[[ClusterSnapshot], Awaitable[None]] | None = None
        self.on_router_files: Callable[[RouterFiles], None] = lambda files: None

    async def apply(self, snapshot: ClusterSnapshot) -> tuple[str, ...]:
        """See `Dataplane.apply`. Names are part of it."""
        async with self._lock:
            self._sent = snapshot.networks
            self._news.set()
            self._news = asyncio.Event()
            self.losses.follow(snapshot)
            self._update(snapshot)
            # In the relay plane, this process has nothing yet that tasks could lose.
            is_early = not self._dns.are_shared and self._env.now() < self._forgotten.waits_until
            if self._forgotten.is_any and is_early:
                self._is_saved = False
                await self._save()
                raise Retryable("the worker has yet to attach the tasks that run here")
            self._has_snapshot = True
            problems = await self._reattach()
            self._has_idle_network = False
            # A failure of one is no reason to delay the other.
            applying = self._env.spawn("plane", _outcome(self._plane.apply(self._snapshot)))
            refused = await _outcome(self._apply_names())
            applied = await applying
            if isinstance(refused, Retryable):
                raise refused
            if isinstance(applied, Retryable):
                raise applied
            unnamed = (f"names: {scope}: {why}" for scope, why in refused.items())
            self.checks.changed()
            found = tuple(dict.fromkeys((*problems, *unnamed, *applied, *self.checks.wrong)))
        if self.on_applied is not None:
            await self.on_applied(snapshot)
        return found

    @property
    def service_ports(self) -> tuple[int, ...]:
        """The ports of this node that its operator has given to services."""
        own = self._snapshot.nodes.get(self._node_id)
        return () if own is None else own.service_ports

    def route(self, files: RouterFiles) -> None:
        self.on_router_files(files)

    def _update(self, snapshot: ClusterSnapshot) -> None:
        """Hold this snapshot, with what is known of the attached tasks added."""
        if not self._dns.are_shared:
            self.attached.learn_stacks(snapshot.services)
        self._snapshot = replace(
            snapshot,
            networks=self.attached.entries(self._sent),
            here=self.attached.networks(),
            tasks=frozenset(self.attached.by_task),
        )
        self.zones = self._names.zones(self._snapshot, self.attached.stacks())

    async def attach(self, request: AttachRequest) -> AttachResponse:
        """Connect one task. Raises CallError UNAVAILABLE if a network or a service isn't known yet,
        Retryable for failures of the machine."""
        with contextlib.suppress(TimeoutError):
            await self._env.clock.within(NETWORKS_S, self._await_networks(request))
        async with self._lock:
            if (missing := self._missing_network(request)) is not None:
                why = f"network {missing} is not known on this node yet"
                raise CallError(Code.UNAVAILABLE, why)
            if request.names:
                # This may be the first task of its stack here.
                stacks = self.attached.stacks() | stacks_of(request)
                self.zones = self._names.zones(self._snapshot, stacks)
            vips = tuple((name, self._address_of(request, name)) for name in sorted(request.names))
            known = (*self.attached.by_task.values(), *self._leaving.values())
            if former := in_place_of(request, known):
                # Managers give an address to one task at a time, so these have ended.
                log.warning("attached=left over tasks=%s", ",".join(former))
                await self._detach(former)
            attached = self.attached.by_task.get(request.task_id)
            if attached is None or attached.request != request:
                networks = (self._snapshot.networks[a.network_id] for a in request.attachments)
                attached = self.attached.add(request, networks)
                self._update(self._snapshot)
                self._is_saved = False
            await self._save()
            result = await self._plane.attach(request, self._snapshot)
            self._results[request.task_id] = result
            errors = await self._apply_names()
            scope = self._dns.scope_id(attached)
            if scope in errors:
                raise Retryable(f"names can't be answered: {errors[scope]}")
            log.info("task=%s attached=%d", request.task_id, len(request.attachments))
            return self._response(attached, result, vips)

    async def detach(self, task_ids: tuple[TaskId, ...]) -> None:
        """Forget these tasks, and remove everything that they have here. Raises Retryable."""
        async with self._lock:
            await self._detach(task_ids)

    async def hold(self, task_ids: tuple[TaskId, ...]) -> tuple[TaskId, ...]:
        """Detach all tasks but these. Returns those that have to be attached again first. Raises
        Retryable."""
        async with self._lock:
            was_any = self._forgotten.is_any
            found = await self._plane.attached() - set(task_ids)
            gone = sorted({*self.attached.beside(set(task_ids)), *found})
            if gone:
                log.info("attached=left over tasks=%s", ",".join(gone))
                await self._detach(tuple(gone))
            unknown = self._forgotten.to_attach(set(task_ids) - self.attached.by_task.keys())
            if self._forgotten.is_any != was_any:
                self._is_saved = False
                await self._save()
            return unknown

    async def audit(self) -> None:
        """Check the data plane soon after changes and once in a while, and repair it."""
        while True:
            is_regular = await self.checks.due()
            try:
                async with self._lock:
                    if is_regular:
                        await self._detach_left_over()
                    if self._has_snapshot:
                        if self._has_idle_network:
                            await self._plane.apply(self._snapshot)
                            self._has_idle_network = False
                        await self.checks.run(lambda: self._plane.apply(self._snapshot))
            except (Retryable, OSError) as error:
                log.error("audit=failed why=%r", str(error))

    async def _detach_left_over(self) -> None:
        if self._forgotten.is_any:
            return
        left_over = await self._plane.attached() - set(self.attached.by_task)
        if left_over:
            log.warning("attached=left over tasks=%s", ",".join(sorted(left_over)))
            await self._plane.detach(sorted(left_over))

    async def diagnose(self, question: NetworkQuestion) -> Diagnosis:
        async with self._lock:
            differences = await self._plane.differences()
        answer = None
        if not question.name:
            tried = targets(self._snapshot, self._node_id, self._plane)
            differences += await unreachable(self._env, self._plane, tried)
        if question.name and question.task_id is not None:
            attached = self.attached.by_task.get(question.task_id)
            asker = Asker(self._env, self._plane, self._snapshot, self.zones)
            answer = await asker.explain(question.name, question.task_id, attached)
        count = len(self.attached.by_task)
        return Diagnosis(
            question_id=question.id,
            node_id=self._node_id,
            plane=self._plane.name,
            differences=differences,
            facts=(f"{count} attached task{'' if count == 1 else 's'}", *self._plane.facts()),
            answer=answer,
        )

    async def _detach(self, task_ids: tuple[TaskId, ...]) -> None:
        for task_id in task_ids:
            if (attached := self.attached.by_task.get(task_id)) is not None:
                self._leaving[task_id] = attached
        if self.attached.drop(task_ids):
            self._is_saved = False
        # First of all, so that the next process doesn't attach them again.
        await self._save()
        for task_id in task_ids:
            self._results.pop(task_id, None)
        before = self._snapshot.here
        self._update(self._snapshot)
        if self._snapshot.here != before:
            self._has_idle_network = True
            self.checks.changed()
        # Names come first: an open socket would keep a namespace alive.
        with contextlib.suppress(Retryable):
            await self._apply_names()
        await self._plane.detach(task_ids)
        for task_id in task_ids:
            self._leaving.pop(task_id, None)

    async def _reattach(self) -> tuple[str, ...]:
        """Attach the tasks that an earlier process had; failures are retried."""
        problems = []
        for task_id, attached in self.attached.by_task.items():
            if task_id in self._results:
                continue
            try:
                self._results[task_id] = await self._plane.attach(attached.request, self._snapshot)
            except (Retryable, ValueError) as error:
                # A damaged file may still be readable, with an invalid address.
                name = attached.request.service_name
                problems.append(f"{name}: task {task_id} can't be attached: {error}")
        return tuple(problems)

    async def _await_networks(self, request: AttachRequest) -> None:
        while self._missing_network(request) is not None:
            await self._news.wait()

    def _missing_network(self, request: AttachRequest) -> NetworkId | None:
        """A network that managers have yet to send. That another task here was on it isn't enough:
        this node may have no services of it any more."""
        if request.task_id in self.attached.by_task:
            return None
        needed = (each.network_id for each in request.attachments)
        return next((each for each in needed if each not in self._sent), None)

    def _address_of(self, request: AttachRequest, name: str) -> str:
        found = lookup(self.zones, zones_of(request), name)
        if found is None or not found[1].addresses:
            raise CallError(
                Code.UNAVAILABLE, f"no service {name!r} on the networks of this task (yet)"
            )
        return found[1].addresses[0]

    async def _apply_names(self) -> dict[str, str]:
        """Returns the errors by scope. Raises Retryable."""
        try:
            namespaces = {task_id: found.namespace for task_id, found in self._results.items()}
            tasks, networks = self.attached.by_task.values(), self._snapshot.networks
            listens = self._dns.listens(tasks, namespaces, networks)
            applying = self._server.apply(self.zones.values(), listens)
            errors = await self._env.clock.within(NAMES_S, applying)
        except TimeoutError:
            raise Retryable(f"names: no answer in {NAMES_S:g} s") from None
        except (Retryable, Rejected) as error:
            raise Retryable(f"names: {error}") from error
        return {each.scope_id: each.why for each in errors}

    def _response(
        self, attached: Attached, result: AttachResult, vips: tuple[tuple[str, str], ...]
    ) -> AttachResponse:
        request = attached.request
        host, port = self._dns.address(attached)
        own = "".join(f"{each.address}\t{request.hostname}\n" for each in request.attachments[:1])
        return AttachResponse(
            namespace=result.namespace,
            cgroup=result.cgroup,
            # resolv.conf can't name another port.
            resolv_conf=resolv_conf(host) if port == TASK_DNS[1] else "",
            hosts=f"127.0.0.1\tlocalhost\n::1\tlocalhost\n{own if request.hostname else ''}",
            dns=f"{host}:{port}",
            vips=vips,
            address=EVERY_ADDRESS if result.namespace else "",
        )

    async def _save(self) -> None:
        """Write the attached tasks to disk if they have changed. Raises Retryable."""
        if self._is_saved:
            return
        saved = SavedAttachments(
            format=ATTACHMENTS_FORMAT,
            cluster_id=self._cluster_id,
            node_id=self._node_id,
            attached=tuple(self.attached.by_task.values()),
            is_partial=self._forgotten.is_any,
        )
        try:
            await self._env.disk.replace(ATTACHMENTS_FILE, encode(saved))
        except OSError as error:
            raise Retryable(f"attachments can't be kept on disk: {error}") from error
        self._is_saved = True


async def _outcome(work: Awaitable[T]) -> T | Retryable:
    """The result, or the Retryable that was raised."""
    try:
        return await work
    except Retryable as error:
        return error
