"""A node's part in scaling to zero: it diverts connections, measures tasks, and reports both."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Protocol

import msgspec

from skep.domain.base import SECOND_NS, NetworkId, NodeId, ServiceId, TaskId
from skep.domain.messages.endpoints import Endpoint, ServiceEndpoints, prefer_healthy
from skep.domain.messages.netproxy_errors import NetproxyError, service_error
from skep.domain.messages.sleep import ActivityReport, ServiceActivity, TaskActivity
from skep.errors import Rejected, Retryable
from skep.netproxy.core.deltamap import changed
from skep.netproxy.core.holding import HeldService, HolderPorts, LocalTask
from skep.netproxy.core.snapshot import ClusterSnapshot, select_backends
from skep.netproxy.sleep.core.idle import MAX_PERIOD_S, IdleTimer, Sample, sample_period_s
from skep.netproxy.sleep.gate import Gate
from skep.runtime.env import Env

# A burst of connections causes one report, not one for each connection.
COALESCE_S = 0.02
# The router may still use the holder for a request that began with its previous configuration.
RETIREMENT_S = 30.0
_PORT_LABEL = ".loadbalancer.server.port"


class Sockets(Protocol):
    """The operations that depend on the data plane."""

    async def listen(self, gate: Gate, snapshot: ClusterSnapshot) -> HolderPorts:
        """Pass connections for a service's declared ports to its gate. Idempotent.

        Raises OSError, Rejected or Retryable.
        """

    def release(self, gate: Gate) -> None:
        """Stop listening for a service. Open connections continue."""

    async def set_tasks(
        self, tasks: Mapping[TaskId, LocalTask], gates: Mapping[ServiceId, Gate]
    ) -> Mapping[ServiceId, str]:
        """Pass the tasks' connections to virtual IPs to the gates, and return the errors."""

    async def sample_task(self, task: Endpoint) -> Sample | None:
        """Measure the connections to a local task. Return None if that fails."""

    async def count_entries(self, services: Sequence[ServiceEndpoints]) -> Mapping[ServiceId, int]:
        """Count the connections that `sample_task` cannot. Omit services that have no data."""


@dataclass(slots=True)
class _Sleeper:
    """The state of a service that can sleep."""

    gate: Gate
    held: HeldService | None = None
    error: str = ""
    tasks: dict[TaskId, IdleTimer] = field(default_factory=dict)
    entries: IdleTimer = field(default_factory=IdleTimer)
    sample_at: float = -math.inf
    confirmation: int = 0
    retire_at: float = math.inf
    """When to forget a service that can no longer sleep."""

    @property
    def has_tasks(self) -> bool:
        """Whether the service has a task on any node."""
        return bool(self.gate.service.endpoints or self.gate.service.inactive_endpoints)

    @property
    def should_hold(self) -> bool:
        """Whether new connections belong to the holder."""
        return self.gate.is_holding and not self.error and self.retire_at == math.inf


class SleepMonitor:
    """Implements `core.holding.Holder`.

    `on_report` receives each new report. `reapply` must cause another call to `divert`.
    """

    def __init__(
        self,
        env: Env,
        node_id: NodeId,
        sockets: Sockets,
        on_report: Callable[[ActivityReport], None],
        reapply: Callable[[], None],
    ) -> None:
        self._env = env
        self._node_id = node_id
        self._sockets = sockets
        self._on_report = on_report
        self._reapply = reapply
        self._snapshot = ClusterSnapshot()
        self._sleepers: dict[ServiceId, _Sleeper] = {}
        self._task_errors: Mapping[ServiceId, str] = {}
        self._is_reapplying = False
        self._changed, self._sample_due = asyncio.Event(), asyncio.Event()
        self.gates: Mapping[ServiceId, Gate] = {}
        """Replaced rather than modified, so that the metrics thread can read it."""

    def start(self) -> None:
        """Start measuring and reporting."""
        self._env.spawn("sleep/samples", self._sample_forever())
        self._env.spawn("sleep/reports", self._report_forever())

    @property
    def errors(self) -> tuple[NetproxyError, ...]:
        return tuple(
            service_error(sleeper.gate.service.name, f"cannot hold connections: {error}")
            for service_id, sleeper in self._sleepers.items()
            if (error := sleeper.error or self._task_errors.get(service_id))
        )

    async def divert(self, snapshot: ClusterSnapshot) -> ClusterSnapshot:
        before, self._snapshot = self._snapshot, snapshot
        touched = sorted(changed(before.services, snapshot.services))
        for service_id in touched:
            self._update(service_id, snapshot.services.get(service_id))
        if before.networks != snapshot.networks:
            # The holder has an address on the ingress network, which may have moved.
            touched = list(self._sleepers)
        for service_id, sleeper in tuple(self._sleepers.items()):
            if sleeper.retire_at <= self._env.now() and not sleeper.gate.held:
                self._sockets.release(self._sleepers.pop(service_id).gate)
            elif sleeper.retire_at == math.inf and (sleeper.error or service_id in touched):
                await self._listen(sleeper)
            if not sleeper.should_hold:
                sleeper.held = None
        self.gates = {service_id: sleeper.gate for service_id, sleeper in self._sleepers.items()}
        self._is_reapplying = False
        self._changed.set()
        held = {key: sleeper.held for key, sleeper in self._sleepers.items() if sleeper.held}
        return replace(snapshot, services={**snapshot.services, **held}) if held else snapshot

    async def set_tasks(self, tasks: Mapping[TaskId, LocalTask]) -> None:
        # The virtual IP of a removed service may become the address of a task.
        gates = {key: gate for key, gate in self.gates.items() if key in self._snapshot.services}
        self._task_errors = await self._sockets.set_tasks(tasks, gates)
        self._changed.set()
        self._sample_due.set()

    def _update(self, service_id: ServiceId, service: ServiceEndpoints | None) -> None:
        sleeper = self._sleepers.get(service_id)
        if sleeper is None:
            if service is None or service.sleep is None:
                return
            gate = Gate(self._env, service, self._changed.set)
            gate.select = partial(self._select, gate)
            sleeper = self._sleepers[service_id] = _Sleeper(gate)
        if service is None:
            sleeper.gate.close()
        else:
            sleeper.gate.update(service)
        if service is None or service.sleep is None:
            sleeper.retire_at = min(sleeper.retire_at, self._env.now() + RETIREMENT_S)
            sleeper.error, sleeper.sample_at = "", math.inf
        else:
            sleeper.retire_at, sleeper.sample_at = math.inf, -math.inf

    async def _listen(self, sleeper: _Sleeper) -> None:
        """Listen even while the service is awake, so that a failure keeps it awake."""
        try:
            ports = await self._sockets.listen(sleeper.gate, self._snapshot)
        except (OSError, Rejected, Retryable) as error:
            sleeper.error = str(error)
        else:
            sleeper.error, sleeper.held = "", _as_held(sleeper.gate.service, ports)

    def _select(self, gate: Gate, network_id: NetworkId | None) -> Sequence[Endpoint]:
        for network in self._snapshot.networks.values() if self._snapshot.avoided else ():
            if network.network_id == network_id or (network_id is None and network.is_ingress):
                return select_backends(gate.service.endpoints, network, self._snapshot.avoided)
        return prefer_healthy(gate.service.endpoints)

    async def _sample_forever(self) -> None:
        while True:
            self._sample_due.clear()
            now = self._env.now()
            if due := [item for item in self._sleepers.values() if item.sample_at <= now]:
                entries = await self._sockets.count_entries([item.gate.service for item in due])
                for sleeper in due:
                    await self._sample(sleeper, entries)
                self._changed.set()
            next_at = min((item.sample_at for item in self._sleepers.values()), default=math.inf)
            await self._wait(self._sample_due, next_at - self._env.now())

    async def _sample(self, sleeper: _Sleeper, entries: Mapping[ServiceId, int]) -> None:
        service, settings, now = sleeper.gate.service, sleeper.gate.settings, self._env.now()
        period_s = sample_period_s(settings.idle_timeout_ns / SECOND_NS)
        # Aligned, so that services share the reads of `count_entries`.
        sleeper.sample_at = (round(now / period_s) + 1) * period_s
        if not sleeper.has_tasks:
            sleeper.sample_at = math.inf
        opened = entries.get(service.service_id)
        sleeper.entries.record(now, None if opened is None else Sample(opened))
        timers = {}
        for task in (*service.endpoints, *service.inactive_endpoints):
            if task.node_id == self._node_id:
                sample = await self._sockets.sample_task(task)
                timer = timers[task.task_id] = sleeper.tasks.get(task.task_id) or IdleTimer()
                timer.record(self._env.now(), sample)
        sleeper.tasks, sleeper.confirmation = timers, settings.confirmation

    async def _report_forever(self) -> None:
        reported = ActivityReport()
        while True:
            self._changed.clear()
            sleepers = self._sleepers.values()
            entries = filter(None, (self._describe(s) for s in sleepers if s.retire_at == math.inf))
            # Requests to wake come first, because an oversized report is truncated.
            report = ActivityReport(services=tuple(sorted(entries, key=lambda e: not e.needs_task)))
            if report != reported:
                self._on_report(reported := report)
            if not self._is_reapplying and any(map(self._is_outdated, sleepers)):
                self._is_reapplying = True
                self._reapply()
            await self._env.clock.sleep(COALESCE_S)
            await self._wait(self._changed, MAX_PERIOD_S if sleepers else math.inf)

    def _is_outdated(self, sleeper: _Sleeper) -> bool:
        is_retired = sleeper.retire_at <= self._env.now() and not sleeper.gate.held
        return is_retired or (sleeper.held is not None and not sleeper.should_hold)

    def _describe(self, sleeper: _Sleeper) -> ServiceActivity | None:
        service_id = sleeper.gate.service.service_id
        timeout_s = sleeper.gate.settings.idle_timeout_ns / SECOND_NS
        tasks = tuple(
            TaskActivity(task_id=task_id, is_idle=timer.is_idle(timeout_s))
            for task_id, timer in sleeper.tasks.items()
            if timer.latest is not None
        )
        has_entries = sleeper.has_tasks and sleeper.entries.latest != Sample()
        activity = msgspec.structs.replace(
            sleeper.gate.activity,
            is_active=has_entries and not sleeper.entries.is_idle(timeout_s),
            tasks=tasks,
            confirmation=sleeper.confirmation if tasks else 0,
            cannot_hold=bool(sleeper.error) or service_id in self._task_errors,
        )
        return None if activity == ServiceActivity(service_id=service_id) else activity

    async def _wait(self, event: asyncio.Event, limit_s: float) -> None:
        if limit_s == math.inf:
            await event.wait()
            return
        with contextlib.suppress(TimeoutError):
            await self._env.clock.within(max(limit_s, COALESCE_S), event.wait())


def _as_held(service: ServiceEndpoints, ports: HolderPorts) -> HeldService:
    by_text = {str(target): str(port) for target, port in ports.local.items()}
    labels = tuple(
        (label, by_text.get(value.lstrip("0"), "0") if label.endswith(_PORT_LABEL) else value)
        for label, value in service.router_labels
    )
    fields = msgspec.structs.asdict(service)
    fields["router_labels"] = labels
    return HeldService(**fields, holder=ports)
