"""Attaches tasks to networks by calling netproxy.

On the relay data plane, a task without networks can start without netproxy. On the kernel data
plane, every task has a separate network namespace.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Iterable
from typing import NamedTuple

from skep.api import codec
from skep.domain.base import ServiceId, TaskId
from skep.domain.groups import owner_in
from skep.domain.ingress import is_router, ports_of
from skep.domain.messages.attach import (
    AttachmentResult,
    AttachRequest,
    AttachResponse,
    CheckBusyRequest,
    CheckBusyResponse,
    DetachRequest,
    GetTrafficRequest,
    GetTrafficResponse,
    HoldTasksRequest,
    SetRouterPortsRequest,
    SetRouterPortsResponse,
    TrafficCount,
)
from skep.domain.messages.livemetrics import (
    MetricsRequest,
    RouterCounters,
)
from skep.domain.messages.session import Assignment
from skep.domain.options.confinement import is_network_admin
from skep.domain.options.templates import referenced_vips
from skep.domain.own_names import needs_own_names, serves_dns
from skep.domain.principal import CLUSTER_PRINCIPAL
from skep.domain.rows.problems import ProblemCode
from skep.domain.spec.service import PROCESS, ServiceSpec
from skep.errors import CallError, Retryable
from skep.runtime.env import Channel, Env
from skep.worker.engine.core.causes import TaskBlocked, build_cause

log = logging.getLogger(__name__)

KERNEL = "kernel"
_METHOD = "skep.v1.Netproxy/"
# Attaching normally takes milliseconds. A slower netproxy is unhealthy, and the call is retried.
CALL_DEADLINE_S = 5.0
# Maximum time that detaching may delay a task's exit. Anything still attached is detached later.
DETACH_DEADLINE_S = 2.0
HOLD_RETRY_S = 5.0
# Keep this short: a running task cannot resolve names until it is reattached.
ATTACH_RETRY_S = 0.5
# Each check costs a few milliseconds of work.
BUSY_PERIOD_S = 0.2
# A restarting netproxy is usually back within this time.
UNRESPONSIVE_TIMEOUT_S = 2.0


class ImageNeeds(NamedTuple):
    """The fields of `AttachRequest` that a container's image can set, if its spec does not."""

    has_health_check: bool = False
    serves_dns: bool = False

    @staticmethod
    def of_spec(spec: ServiceSpec) -> ImageNeeds:
        """Return the needs that are known without the image."""
        health = spec.task.run.ready_check or spec.task.run.health
        return ImageNeeds(health is not None and health.test != ("NONE",), serves_dns(spec))


class TaskNetwork:
    """A netproxy client that attaches tasks to networks.

    `address` is the netproxy socket ("unix:/path"), or "" if the node has none. The set of live
    tasks is complete once each of the `engines` has called `take_over`.
    """

    def __init__(
        self,
        env: Env,
        address: str = "",
        plane: str = "relay",
        engines: Collection[str] = (PROCESS,),
    ) -> None:
        self._env = env
        self._address = address
        self._plane = plane
        self._channel: Channel | None = None
        self._live: set[TaskId] = set()
        # Tasks that netproxy may still have attached, because their detach was interrupted.
        self._detaching: set[TaskId] = set()
        self._images: dict[TaskId, ImageNeeds] = {}
        self._holding: asyncio.Task[None] | None = None
        self._unknown_engines = set(engines)
        self._must_hold = False
        self._lock = asyncio.Lock()
        self.assignment_of: Callable[[TaskId], Assignment | None] = lambda _: None
        """Returns a running task's assignment, which is needed to reattach it."""
        self.engine_resolvers: tuple[str, ...] = ()
        """The container engine's DNS servers, for containers that specify none."""

    @property
    def plane(self) -> str:
        """The node's data plane."""
        return self._plane

    async def attach(
        self, assignment: Assignment, *, has_dependents: bool = False
    ) -> AttachResponse:
        """Attach a task to its networks. The response is empty if the task needs no networking.

        Raises:
            Retryable: The netproxy is unavailable, or does not know a network or service yet.
        """
        task, run = assignment.task, assignment.spec.task.run
        if owner_in(run.container.network_mode):
            return AttachResponse()
        names = referenced_vips(run)
        needs_namespace = self._plane == KERNEL and run.container.network_mode != "host"
        if not (task.attachments or names or needs_namespace):
            return AttachResponse()
        default_resolvers = () if assignment.spec.task.engine == PROCESS else self.engine_resolvers
        needs = self._images.get(task.id) or ImageNeeds.of_spec(assignment.spec)
        request = AttachRequest(
            task_id=task.id,
            service_id=ServiceId(task.service_id),
            service_name=task.service_name,
            attachments=task.attachments,
            names=names,
            hostname=task.full_name,
            stack=assignment.stack,
            has_health_check=needs.has_health_check,
            serves_dns=needs.serves_dns,
            resolvers=run.container.dns or default_resolvers,
            needs_own_names=needs_own_names(assignment.spec),
            is_network_admin=is_network_admin(run.container),
            has_dependents=has_dependents,
        )
        self._live.add(task.id)
        return await self._send_attach(request)

    async def join(self, assignment: Assignment, namespace: str, image: ImageNeeds) -> None:
        """Prepare an owner's namespace before a dependent joins it. Raises Retryable."""
        task, spec = assignment.task, assignment.spec
        request = AttachRequest(
            task_id=task.id,
            service_id=ServiceId(task.service_id),
            service_name=task.service_name,
            serves_dns=image.serves_dns or serves_dns(spec),
            is_network_admin=is_network_admin(spec.task.run.container),
            joins=namespace,
        )
        await self._send_attach(request)

    async def _send_attach(self, request: AttachRequest) -> AttachResponse:
        try:
            async with self._lock:
                # A detach does not wait for the lock, so it may have overtaken this request.
                if not (request.joins or request.task_id in self._live):
                    raise Retryable("networks: the task was detached during this request")
                data = await self._call("Attach", codec.encode(request), CALL_DEADLINE_S)
        except CallError as error:
            raise Retryable(f"networks: {error.message}") from error
        return codec.decode(AttachResponse, data)

    async def add_image(self, assignment: Assignment, image: ImageNeeds) -> None:
        """Attach a task again if its image needs more than its spec. Raises Retryable."""
        known = ImageNeeds.of_spec(assignment.spec)
        needs = ImageNeeds(*map(any, zip(known, image, strict=True)))
        if needs != known:
            self._images[assignment.task.id] = needs
            await self.attach(assignment)

    async def check_ports(self, spec: ServiceSpec) -> None:
        """Raise Retryable if the ingress router's ports are unavailable.

        A port is unavailable if another process on the node is using it or has used it before.
        """
        if not (self._address and is_router(spec)):
            return
        request = SetRouterPortsRequest(ports=ports_of(spec))
        try:
            data = await self._call("SetRouterPorts", codec.encode(request), CALL_DEADLINE_S)
        except CallError as error:
            raise Retryable(f"netproxy: {error.message}") from error
        response = codec.decode(SetRouterPortsResponse, data)
        if response.problem:
            ports = ",".join(map(str, sorted(response.held_ports)))
            raise TaskBlocked(response.problem, build_cause(ProblemCode.PORT_HELD, ports=ports))

    async def detach(self, task_id: TaskId) -> None:
        """Detach a task from its networks, if it is attached.

        If netproxy does not respond in time, the task is detached on the next resync. If this
        call is canceled, the next call for the task repeats it.
        """
        is_attached = task_id in self._live or task_id in self._detaching
        if not (is_attached or self._unknown_engines):
            return
        self._live.discard(task_id)
        self._images.pop(task_id, None)
        if not self._address:
            return
        self._detaching.add(task_id)
        try:
            request = codec.encode(DetachRequest(task_id=task_id))
            await self._call("Detach", request, DETACH_DEADLINE_S)
        except CallError as error:
            log.warning("task=%s detached=no why=%r", task_id, error.message)
            self._start_hold()
        self._detaching.discard(task_id)

    async def wait_until_idle(
        self, assignment: Assignment, report: Callable[[int], Awaitable[None]]
    ) -> None:
        """Wait until a task has no in-flight requests. `report` gets the busy connection count.

        A dependent waits for the clients of the network namespace that it shares.

        Gives up if netproxy does not respond for `UNRESPONSIVE_TIMEOUT_S`. Raises Retryable if the
        node has no netproxy.
        """
        task = assignment.task
        task_id = assignment.endpoint_task_id or task.id
        request = codec.encode(CheckBusyRequest(task_id=task_id, address=task.address))
        last_response_at, reported = self._env.now(), 0
        while self._env.now() - last_response_at < UNRESPONSIVE_TIMEOUT_S:
            try:
                data = await self._call("CheckBusy", request, UNRESPONSIVE_TIMEOUT_S)
                state = codec.decode(CheckBusyResponse, data)
                if not state.connections:
                    return
                if state.connections != reported:
                    reported = state.connections
                    await report(reported)
                last_response_at = self._env.now()
            except CallError as error:
                log.info("task=%s connections=unknown why=%r", task.id, error.message)
            await self._env.clock.sleep(BUSY_PERIOD_S)

    async def traffic(self) -> tuple[TrafficCount, ...]:
        """Return connection and request counts for services.

        The result is empty if the node has no netproxy.
        """
        if not self._address:
            return ()
        try:
            data = await self._call(
                "GetTraffic", codec.encode(GetTrafficRequest()), CALL_DEADLINE_S
            )
        except CallError as error:
            log.debug("traffic counted=no why=%r", error.message)
            return ()
        response = codec.decode(GetTrafficResponse, data)
        return response.counts

    async def router_counters(self, service_ids: tuple[ServiceId, ...]) -> RouterCounters | None:
        """Return the ingress router's counters, or None if netproxy does not provide them."""
        if not self._address:
            return None
        request = codec.encode(MetricsRequest(principal=CLUSTER_PRINCIPAL, service_ids=service_ids))
        try:
            data = await self._call("CountRequests", request, CALL_DEADLINE_S)
        except CallError as error:
            log.debug("requests counted=no why=%r", error.message)
            return None
        return codec.decode(RouterCounters, data)

    def take_over(self, live: Iterable[TaskId], engine: str = PROCESS) -> None:
        """Report an engine's live tasks after the agent starts.

        Once all engines have reported, all other tasks are detached.
        """
        self._live.update(live)
        self._unknown_engines.discard(engine)
        self._start_hold()

    def check(self) -> None:
        """Resynchronize with netproxy after it restarts, reattaching any missing tasks."""
        self._start_hold()

    def _start_hold(self) -> None:
        """Send the complete list of live tasks to netproxy, which detaches all other tasks."""
        # Set this even while a list is being sent, because that list may be stale.
        self._must_hold = True
        is_holding = self._holding is not None and not self._holding.done()
        if self._address and not (self._unknown_engines or is_holding):
            self._holding = self._env.spawn("network-hold", self._hold())

    async def close(self) -> None:
        """Close the connection."""
        if self._holding is not None:
            self._holding.cancel()
        if self._channel is not None:
            await self._channel.close()

    async def _hold(self) -> None:
        while self._must_hold:
            # A task attached concurrently would be missing from the list and would be detached.
            async with self._lock:
                self._must_hold = False
                try:
                    request = codec.encode(HoldTasksRequest(task_ids=tuple(sorted(self._live))))
                    data = await self._call("HoldTasks", request, CALL_DEADLINE_S)
                    unknown = codec.decode(AttachmentResult, data).unknown
                except CallError as error:
                    self._must_hold = True
                    unknown = ()
                    log.info("live tasks=unsent why=%r", error.message)
            if unknown:
                # Resend the list to confirm that these tasks are attached or need no network.
                self._must_hold = True
                while not await self._reattach(unknown):
                    await self._env.clock.sleep(ATTACH_RETRY_S)
            elif self._must_hold:
                await self._env.clock.sleep(HOLD_RETRY_S)

    async def _reattach(self, task_ids: Iterable[TaskId]) -> bool:
        """Reattach running tasks that are unknown to netproxy. Return whether all succeeded."""
        is_done = True
        for task_id in task_ids:
            assignment = self.assignment_of(task_id)
            if task_id not in self._live:
                continue
            try:
                if assignment is None:
                    raise Retryable("the task's assignment has not been received yet")
                # Dependents may have joined before this agent started.
                await self.attach(assignment, has_dependents=True)
                log.info("task=%s attached=again", task_id)
            except Retryable as error:
                log.warning("task=%s attached=no why=%s", task_id, error)
                is_done = False
        return is_done

    async def _call(self, method: str, request: bytes, deadline_s: float) -> bytes:
        if not self._address:
            raise Retryable("cannot attach task to its networks: this node has no netproxy")
        if self._channel is None:
            self._channel = self._env.transport.channel(self._address)
        return await self._channel.call(_METHOD + method, request, deadline_s=deadline_s)
