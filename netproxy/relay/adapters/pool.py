"""The relay: a data plane in user space, which needs no privileges.

Worker processes move the bytes. This module opens the listening sockets and keeps them, sends every
worker what has changed, and replaces workers that have ended or don't answer. `serve` returns when
every worker has confirmed, or has ended.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Sequence
from dataclasses import dataclass

from skep.domain.address import show_address
from skep.domain.base import NodeId
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.relay.adapters.listeners import OWNER_UID, ListenerSockets
from skep.netproxy.relay.adapters.process import WorkerProcess
from skep.netproxy.relay.adapters.reserved_ports import PortKeeper
from skep.netproxy.relay.core.counts import Totals
from skep.netproxy.relay.core.protocol import UDP, Answer, Apply, Drain, Key, Listener, Plan, Start
from skep.runtime.backoff import next_delay
from skep.runtime.env import Env

log = logging.getLogger(__name__)

# An answer takes a millisecond, or seconds on a machine that is too busy. A worker that needs
# longer hangs. Its end costs clients their connections.
ANSWER_S = 10.0
# Python has to start first, perhaps on a machine that is busy starting everything else.
START_S = 20.0
# Without changes, workers are probed this often.
PROBE_PERIOD_S = 10.0
# A worker that has lived for a while is replaced at once; one that dies sooner, after a growing
# pause.
FIRST_PAUSE_S = 0.05
LONGEST_PAUSE_S = 5.0
LIVED_S = 10.0
DRAIN_POLL_S = 0.01
# Problems with this prefix concern one worker, and so every listener.
WORKER = "relay worker "


@dataclass(frozen=True, slots=True)
class RelayConfig:
    """`connection_limit` is for each of the `workers`; a connection takes two files there. Counts
    are as old as `report_period_s`. Published ports are open on `host`, which is also the source of
    connections to tasks; "" in the kernel plane."""

    node_id: NodeId
    host: str
    connection_limit: int
    workers: int = 1
    report_period_s: float = 1.0


class Relay:
    """Must be created on its loop."""

    def __init__(self, env: Env, config: RelayConfig) -> None:
        self.config = config
        self.totals = Totals()
        self.restarts = 0
        self._env = env
        self._plan = Plan()
        self._sockets = ListenerSockets(config.workers)
        self._ports = PortKeeper(env, OWNER_UID)
        self._workers: dict[int, WorkerProcess] = {}
        self._keepers: list[asyncio.Task[None]] = []
        self._is_closing = False

    def set_services(self, snapshot: ClusterSnapshot) -> None:
        """Say which services and nodes there are, before `serve`. That decides which ports are kept
        free for other programs."""
        self._ports.update(snapshot, self.config.node_id)

    async def serve(self, listeners: Sequence[Listener]) -> tuple[str, ...]:
        """Listen on exactly these. Otherwise like `Dataplane.apply`."""
        if self._is_closing:
            return ()
        errors: list[str] = []
        change = self._plan.update(listeners)
        opened = self._open_and_close(errors)
        for worker in self._workers.values():
            worker.send_listeners([(to, self._sockets.of(worker.number, to)) for to in opened])
        if not self._keepers:
            for number in range(self.config.workers):
                self._start(number)
                self._keepers.append(self._env.spawn(f"relay-{number}", self._keep(number)))
        # All workers apply it at the same time.
        asked = [(worker, worker.ask(change)) for worker in self._workers.values()]
        missing = set(range(self.config.workers)) - self._workers.keys()
        errors += [f"{WORKER}{number} does not run" for number in sorted(missing)]
        answers = [self._env.spawn("apply", self._answer(*each)) for each in asked]
        if answers:
            await asyncio.wait(answers)
        for answer in answers:
            errors += answer.result()
        self.totals.forget(frozenset(each.service_name for each in listeners))
        await self._ports.save()
        return tuple(errors)

    @property
    def listeners(self) -> tuple[str, ...]:
        """The addresses that are listened on, sorted."""
        return tuple(sorted(map(_shown, self._sockets.addresses)))

    def is_open(self, key: Key) -> bool:
        """Whether that address is listened on."""
        return key in self._sockets.addresses

    @property
    def worker_count(self) -> int:
        """How many workers there should be."""
        return self.config.workers

    @property
    def worker_pids(self) -> tuple[int, ...]:
        """The running workers."""
        return tuple(worker.pid for worker in self._workers.values())

    async def close(self, drain_s: float) -> None:
        if self._is_closing:
            return
        until = self._env.now() + drain_s
        self._is_closing = True
        for worker in self._workers.values():
            worker.control.send(Drain())
        asked = [(worker, worker.ask(Apply())) for worker in self._workers.values()]
        for each in asked:
            await self._answer(*each)
        for address in self._sockets.addresses:
            self._sockets.close(address)
        while self.totals.connections and self._env.now() < until:
            await self._env.clock.sleep(DRAIN_POLL_S)
        for worker in self._workers.values():
            worker.control.close()
        for number, keeper in enumerate(self._keepers):
            if number not in self._workers:
                keeper.cancel()  # It waits to start another worker.
        if self._keepers:
            await asyncio.wait(self._keepers)

    def _open_and_close(self, errors: list[str]) -> list[Key]:
        """Open and close listening sockets as planned; returns the new ones."""
        for address in self._sockets.addresses:
            if address not in self._plan.listeners:
                self._sockets.close(address)
                log.info("listener=%s state=closed", _shown(address))
        opened = []
        for address in self._plan.listeners.keys() - set(self._sockets.addresses):
            listener = self._plan.listeners[address]
            if why := self._open(address, is_shared=listener.is_shared):
                errors.append(f"{listener.service_name}: port {address.port}: {why}")
            else:
                opened.append(address)
                log.info("listener=%s state=open for=%s", _shown(address), listener.service_name)
        return opened

    def _open(self, address: Key, *, is_shared: bool) -> str:
        """Listen on an address; returns why it can't."""
        if why := self._ports.obstacle(address):
            return why
        try:
            self._sockets.open(address, is_shared=is_shared)
        except OSError as error:
            return self._ports.failed(address, error)
        return ""

    # ------------------------------------------------------------------------------ the workers

    def _start(self, number: int) -> None:
        """Start a worker, if possible, and send it everything."""
        try:
            worker = WorkerProcess(
                self._env, number, lambda report: self.totals.reported(number, report)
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
            [(to, self._sockets.of(number, to)) for to in self._sockets.addresses]
        )
        worker.ask(self._plan.whole())
        log.info("relay_worker=%d state=started pid=%d", number, worker.pid)

    async def _answer(
        self, worker: WorkerProcess, asked: asyncio.Future[Answer | None]
    ) -> tuple[str, ...]:
        """Wait for a worker to apply something, and kill it if it doesn't. Returns errors."""
        within_s = ANSWER_S if worker.has_answered else START_S
        why = "has ended"
        try:
            if await worker.answer(asked, within_s) is not None:
                return ()
        except TimeoutError:
            why = f"gave no answer in {within_s:g} s"
        worker.kill()
        await worker.ended()
        return (f"{WORKER}{worker.number} {why}, and is restarted",)

    async def _keep(self, number: int) -> None:
        """Keep a worker of this number running."""
        pause_s = FIRST_PAUSE_S
        while not self._is_closing:
            if number not in self._workers:
                self._start(number)
            worker = self._workers.get(number)
            if worker is None:
                await self._env.clock.sleep(LONGEST_PAUSE_S)
                continue
            began_at = self._env.now()
            status = await self._watch(worker)
            del self._workers[number]
            self.totals.lost(number)
            if self._is_closing:
                return
            has_lived = self._env.now() - began_at > LIVED_S
            pause_s = FIRST_PAUSE_S if has_lived else next_delay(pause_s, LONGEST_PAUSE_S)
            self.restarts += 1
            log.error(
                "relay_worker=%d state=ended status=%d again_in_s=%g", number, status, pause_s
            )
            await self._env.clock.sleep(pause_s)

    async def _watch(self, worker: WorkerProcess) -> int:
        """Wait for a worker's end, and kill it when it stops answering. Returns its exit status."""
        lost = worker.control.lost
        while not lost.is_set():
            with contextlib.suppress(TimeoutError):
                await self._env.clock.within(PROBE_PERIOD_S, lost.wait())
            try:
                await worker.answer(worker.ask(Apply()), ANSWER_S)
            except TimeoutError:
                log.error("relay_worker=%d state=killed why='no answer'", worker.number)
                worker.kill()
                break
        return await worker.ended()


def _shown(key: Key) -> str:
    return show_address(key.address) + ("/udp" if key.protocol == UDP else "")
