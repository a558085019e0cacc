"""Manages the worker processes of the relay, the unprivileged user-space data plane.

The workers proxy the traffic. This module owns the listening sockets, sends changes to every
worker, and replaces workers that exit or stop responding. `serve` returns once every worker has
acknowledged the change or exited.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from skep.domain.address import format_address
from skep.domain.base import NodeId
from skep.domain.messages.netproxy_errors import NetproxyError, all_ports_error, port_error
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.relay.adapters.listeners import OWNER_UID, ListenerSockets
from skep.netproxy.relay.adapters.process import WorkerProcess
from skep.netproxy.relay.adapters.reserved_ports import PortReserver
from skep.netproxy.relay.core.counts import Totals
from skep.netproxy.relay.core.protocol import (
    UDP,
    Apply,
    Drain,
    Key,
    Listener,
    Plan,
    Start,
    WorkerMessage,
)
from skep.runtime.backoff import next_delay
from skep.runtime.env import Env

log = logging.getLogger(__name__)

# A response takes a millisecond, or seconds on an overloaded machine. A worker that takes longer is
# considered hung. Killing it drops its clients' connections.
RESPONSE_TIMEOUT_S = 10.0
# Allows for Python's startup on a machine that may be busy starting everything else.
START_TIMEOUT_S = 20.0
# Interval between liveness probes of the workers.
PROBE_PERIOD_S = 10.0
# A worker that has run for a while is replaced immediately. One that exits sooner is restarted with
# exponential backoff.
FIRST_PAUSE_S = 0.05
LONGEST_PAUSE_S = 5.0
STABLE_AFTER_S = 10.0
DRAIN_POLL_S = 0.01


@dataclass(frozen=True, slots=True)
class RelayConfig:
    """Configuration of the relay."""

    node_id: NodeId
    host: str
    """Address for published ports and for connecting to tasks, or "" in the kernel data plane."""
    connection_limit: int
    """Maximum connections per worker. Each uses two file descriptors."""
    workers: int = 1
    report_period_s: float = 1.0
    """Interval at which workers report their counters."""
    start_on_demand: bool = False
    """Start the workers only for the first client, unless a listener `needs_relay`. In the kernel
    data plane, other listeners get only IPv6 and loopback clients.
    """


class Relay:
    """A pool of relay workers. It must be created on the event loop that runs it."""

    def __init__(self, env: Env, config: RelayConfig) -> None:
        self.config = config
        self.totals = Totals()
        self.restarts = 0
        self._env = env
        self._plan = Plan()
        self._sockets = ListenerSockets(config.workers)
        self._ports = PortReserver(env, OWNER_UID)
        self._workers: dict[int, WorkerProcess] = {}
        self._supervisors: list[asyncio.Task[None]] = []
        self._is_closing = False

    def set_services(self, snapshot: ClusterSnapshot) -> None:
        """Update the services and nodes used to compute port reservations.

        Call this before `serve`.
        """
        self._ports.update(snapshot, self.config.node_id)

    async def serve(self, listeners: Sequence[Listener]) -> tuple[NetproxyError, ...]:
        """Replace the listeners and return any errors, with the guarantees of `Dataplane.apply`."""
        if self._is_closing:
            return ()
        errors: list[NetproxyError] = []
        change = self._plan.update(listeners)
        opened = self._sync_sockets(errors)
        for worker in self._workers.values():
            worker.send_listeners([(to, self._sockets.get(worker.number, to)) for to in opened])
        if not self._supervisors:
            if self.config.start_on_demand and not any(item.needs_relay for item in listeners):
                self._watch_sockets(opened)
            else:
                self._start_all()
        # All workers apply the change concurrently.
        pending = [(worker, worker.send_apply(change)) for worker in self._workers.values()]
        missing = set(range(self.worker_count)) - self._workers.keys()
        errors += [
            all_ports_error(f"relay worker {number} is not running") for number in sorted(missing)
        ]
        waiters = [self._env.spawn("apply", self._wait_for_ack(*item)) for item in pending]
        if waiters:
            await asyncio.wait(waiters)
        for waiter in waiters:
            errors += waiter.result()
        self.totals.forget(frozenset(item.service_name for item in listeners))
        await self._ports.save()
        return tuple(errors)

    @property
    def listeners(self) -> tuple[str, ...]:
        """The addresses being listened on, sorted."""
        return tuple(sorted(map(_format_key, self._sockets.addresses)))

    def is_open(self, key: Key) -> bool:
        """Return whether the relay is listening on an address."""
        return key in self._sockets.addresses

    @property
    def worker_count(self) -> int:
        """The desired number of workers."""
        is_dormant = self.config.start_on_demand and not self._supervisors
        return 0 if is_dormant else self.config.workers

    @property
    def worker_pids(self) -> tuple[int, ...]:
        """The PIDs of the running workers."""
        return tuple(worker.pid for worker in self._workers.values())

    async def close(self, drain_s: float) -> None:
        if self._is_closing:
            return
        until = self._env.now() + drain_s
        self._is_closing = True
        self._unwatch_sockets(self._sockets.addresses)
        for worker in self._workers.values():
            worker.control.send(Drain())
        pending = [(worker, worker.send_apply(Apply())) for worker in self._workers.values()]
        for request in pending:
            await self._wait_for_ack(*request)
        for address in self._sockets.addresses:
            self._sockets.close(address)
        while self.totals.connections and self._env.now() < until:
            await self._env.clock.sleep(DRAIN_POLL_S)
        for worker in self._workers.values():
            worker.control.close()
        for number, supervisor in enumerate(self._supervisors):
            if number not in self._workers:
                supervisor.cancel()  # It is waiting to restart its worker.
        if self._supervisors:
            await asyncio.wait(self._supervisors)

    def _sync_sockets(self, errors: list[NetproxyError]) -> list[Key]:
        """Open and close listening sockets to match the plan, and return the new addresses."""
        for address in self._sockets.addresses:
            if address not in self._plan.listeners:
                self._unwatch_sockets((address,))
                self._sockets.close(address)
                log.info("listener=%s state=closed", _format_key(address))
        opened = []
        for address in self._plan.listeners.keys() - set(self._sockets.addresses):
            listener = self._plan.listeners[address]
            if error := self._open(address, listener):
                errors.append(error)
            else:
                opened.append(address)
                log.info(
                    "listener=%s state=open for=%s", _format_key(address), listener.service_name
                )
        return opened

    def _open(self, address: Key, listener: Listener) -> NetproxyError | None:
        """Listen on an address, and return the error if that fails."""
        if reason := self._ports.conflict(address):
            return port_error(listener.service_name, address.port, reason, is_held=True)
        try:
            self._sockets.open(address, shared=listener.is_shared)
        except OSError as error:
            reason, is_held = (
                self._ports.record_failure(address, error),
                error.errno == errno.EADDRINUSE,
            )
            return port_error(listener.service_name, address.port, reason, is_held=is_held)
        return None

    # ---------------------------------------------------------------------------------- workers

    def _watch_sockets(self, addresses: Iterable[Key]) -> None:
        """Start the workers when a client arrives. Meanwhile, it waits in its socket's queue."""
        for fd in self._list_fds(addresses):
            asyncio.get_running_loop().add_reader(fd, self._start_all)

    def _unwatch_sockets(self, addresses: Iterable[Key]) -> None:
        for fd in self._list_fds(addresses):
            asyncio.get_running_loop().remove_reader(fd)

    def _list_fds(self, addresses: Iterable[Key]) -> Iterator[int]:
        for address in addresses:
            for number in range(self.config.workers):
                yield self._sockets.get(number, address).fileno()

    def _start_all(self) -> None:
        self._unwatch_sockets(self._sockets.addresses)
        for number in range(self.config.workers):
            self._start(number)
            self._supervisors.append(self._env.spawn(f"relay-{number}", self._supervise(number)))

    def _start(self, number: int) -> None:
        """Try to start a worker, and send it the full state."""
        try:
            worker = WorkerProcess(
                self._env, number, lambda report: self.totals.add_report(number, report)
            )
        except OSError as error:
            log.error("relay_worker=%d state=not_started why=%r", number, str(error))
            return
        self._workers[number] = worker
        config = self.config
        start = Start(
            task_source=config.host,
            connection_limit=config.connection_limit,
            report_period_s=config.report_period_s,
        )
        worker.control.send(start)
        worker.send_listeners(
            [(to, self._sockets.get(number, to)) for to in self._sockets.addresses]
        )
        worker.send_apply(self._plan.full_state())
        log.info("relay_worker=%d state=started pid=%d", number, worker.pid)

    async def _wait_for_ack(
        self, worker: WorkerProcess, response: asyncio.Future[WorkerMessage | None]
    ) -> tuple[NetproxyError, ...]:
        """Wait for a worker to acknowledge a change, killing it on timeout. Return any errors."""
        timeout_s = RESPONSE_TIMEOUT_S if worker.has_responded else START_TIMEOUT_S
        reason = "exited"
        try:
            if await worker.wait_for_response(response, timeout_s) is not None:
                return ()
        except TimeoutError:
            reason = f"did not respond within {timeout_s:g} s"
        worker.kill()
        await worker.wait()
        return (all_ports_error(f"relay worker {worker.number} {reason}; restarting it"),)

    async def _supervise(self, number: int) -> None:
        """Keep worker `number` running, restarting it with backoff."""
        pause_s = FIRST_PAUSE_S
        while not self._is_closing:
            if number not in self._workers:
                self._start(number)
            worker = self._workers.get(number)
            if worker is None:
                await self._env.clock.sleep(LONGEST_PAUSE_S)
                continue
            started_at = self._env.now()
            status = await self._watch(worker)
            del self._workers[number]
            self.totals.remove_worker(number)
            if self._is_closing:
                return
            was_stable = self._env.now() - started_at > STABLE_AFTER_S
            pause_s = FIRST_PAUSE_S if was_stable else next_delay(pause_s, LONGEST_PAUSE_S)
            self.restarts += 1
            log.error(
                "relay_worker=%d state=ended status=%d again_in_s=%g", number, status, pause_s
            )
            await self._env.clock.sleep(pause_s)

    async def _watch(self, worker: WorkerProcess) -> int:
        """Wait for a worker to exit, killing it if it stops responding. Return its exit status."""
        lost = worker.control.lost
        while not lost.is_set():
            with contextlib.suppress(TimeoutError):
                await self._env.clock.within(PROBE_PERIOD_S, lost.wait())
            try:
                await worker.wait_for_response(worker.send_apply(Apply()), RESPONSE_TIMEOUT_S)
            except TimeoutError:
                log.error("relay_worker=%d state=killed why='not responding'", worker.number)
                worker.kill()
                break
        return await worker.wait()


def _format_key(key: Key) -> str:
    return format_address(key.address) + ("/udp" if key.protocol == UDP else "")
