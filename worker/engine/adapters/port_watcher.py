"""Watches whether tasks listen on their ports, without connecting to them.

An inspection enters the task's network namespace, which is too expensive to repeat for every idle
task. Once a task listens, the watcher only verifies that the socket's file descriptor is open.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable, Iterable
from typing import NamedTuple

from skep.domain.rows.listening import Listening
from skep.errors import Rejected, Retryable
from skep.runtime.env import Clock
from skep.worker.engine.adapters import procfs
from skep.worker.engine.adapters.probe_sockets import (
    CACHE_LIMIT,
    Descriptor,
    ProbedTask,
    find_descriptors,
    list_listeners,
    read_listeners,
)
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.engine.core.listeners import TASK_DNS, Listener, is_reachable, is_task_address
from skep.worker.engine.core.procstat import find_process_tree
from skep.worker.engine.protocol import PortState, PortWatch

# A task that is expected to listen is inspected each time its age has grown by this fraction.
POLL_FRACTION = 0.05
MIN_POLL_S, MAX_POLL_S = 0.02, 1.0
# Limits the inspections of all such tasks together to 100 per second.
POLL_SPACING_S = 0.01
SWEEP_PERIOD_S = 5.0
# Each sweep inspects this many tasks without a known descriptor, in turns. It also inspects one of
# the other tasks, because a socket can stop listening without being closed.
INSPECTIONS_PER_SWEEP = 3
# Servers may close their sockets briefly while they reload.
RELOAD_S = 2.0


class _Socket(NamedTuple):
    """A listening socket, and one of the task's descriptors for it."""

    descriptor: Descriptor
    inode: int

    def is_open(self) -> bool:
        try:
            return self.descriptor.read_target() == f"socket:[{self.inode}]"
        except OSError:
            return False


class PortWatcher:
    """Implements `Engine.watch_ports` for the tasks of one engine."""

    def __init__(self, clock: Clock, work: BackgroundWork) -> None:
        self._clock = clock
        self._work = work
        self._polling = 0
        self._idle: dict[asyncio.Future[None], _Socket | None] = {}
        self._sweep_timer: asyncio.TimerHandle | None = None

    async def watch(self, task: ProbedTask, pid: int, watch: PortWatch) -> PortState:
        """See `Engine.watch_ports`. `pid` is the task's main process."""
        state, inodes = await self._inspect(task, pid, watch)
        if watch.known is Listening.YES:
            descriptor: _Socket | None = None
            searched: set[int] = set()
            while inodes:
                if inodes != searched or (descriptor is not None and not descriptor.is_open()):
                    descriptor = await self._work.in_thread(_find_descriptor, task, pid, inodes)
                    searched = inodes
                await self._wait_for_sweep(descriptor)
                state, inodes = await self._inspect(task, pid, watch)
                if not inodes:
                    await self._clock.sleep(RELOAD_S)
                    state, inodes = await self._inspect(task, pid, watch)
        elif watch.known is Listening.WAIVED:
            while not inodes:
                await self._wait_for_sweep(None)
                state, inodes = await self._inspect(task, pid, watch)
        elif watch.known is not Listening.UNKNOWN and not inodes:
            return await self._poll(task, pid, watch)
        return state

    async def _poll(self, task: ProbedTask, pid: int, watch: PortWatch) -> PortState:
        now = self._clock.now
        since = now() - watch.age_s
        deadline = math.inf if watch.timeout_s is None else now() + watch.timeout_s
        self._polling += 1
        try:
            while True:
                delay_s = min(max((now() - since) * POLL_FRACTION, MIN_POLL_S), MAX_POLL_S)
                delay_s = max(delay_s, self._polling * POLL_SPACING_S)
                await self._clock.sleep(max(0.0, min(delay_s, deadline - now())))
                state, inodes = await self._inspect(task, pid, watch)
                if inodes or now() >= deadline:
                    return state
        finally:
            self._polling -= 1

    async def _inspect(
        self, task: ProbedTask, pid: int, watch: PortWatch
    ) -> tuple[PortState, set[int]]:
        """Return the state of a task's ports, and the inodes of the sockets that count."""
        try:
            listeners = await self._work.in_thread(_list_own_listeners, task, pid, watch)
        except PermissionError:
            raise Rejected("the agent is not permitted to access the task's network") from None
        except RuntimeError as error:  # No thread could be started.
            raise Retryable(str(error)) from None
        address = None if task.list_pids is None or watch.is_shared else watch.address
        reachable = [listener for listener in listeners if is_reachable(listener, address)]
        inodes = {listener.inode for listener in reachable}
        state = PortState(
            ports=watch.ports,
            is_listening=bool(inodes),
            unreachable_address="" if inodes or not listeners else listeners[0].address,
            open_ports=tuple(sorted({item.port for item in reachable})) if watch.is_shared else (),
        )
        return state, inodes

    async def _wait_for_sweep(self, descriptor: _Socket | None) -> None:
        """Wait until the descriptor is closed, or it is the caller's turn for an inspection."""
        loop = asyncio.get_running_loop()
        turn = loop.create_future()
        self._idle[turn] = descriptor
        self._sweep_timer = self._sweep_timer or loop.call_later(SWEEP_PERIOD_S, self._sweep)
        try:
            await turn
        finally:
            del self._idle[turn]

    def _sweep(self) -> None:
        known = [(turn, descriptor) for turn, descriptor in self._idle.items() if descriptor]
        due = [turn for turn, descriptor in self._idle.items() if not descriptor]
        del due[INSPECTIONS_PER_SWEEP:]
        due += [turn for turn, _ in known[:1]]
        due += [turn for turn, descriptor in known[1:] if not descriptor.is_open()]
        for turn in due:
            if not turn.done():
                turn.set_result(None)
        loop = asyncio.get_running_loop()
        self._sweep_timer = loop.call_later(SWEEP_PERIOD_S, self._sweep) if self._idle else None


def _list_own_listeners(task: ProbedTask, pid: int, watch: PortWatch) -> list[Listener]:
    """Return the task's listeners on the watched ports. Blocks."""
    ports = set(watch.ports)
    try:
        listeners = list_listeners(task, watch.ports[0] if len(ports) == 1 else 0)
    except OSError:  # The agent runs without root, or the kernel has no tcp_diag module.
        listeners = read_listeners(pid)
    listeners = [
        listener
        for listener in listeners
        if (listener.port in ports or not ports) and listener.address != TASK_DNS
    ]
    if task.list_pids is None or watch.is_shared or not listeners:
        return listeners
    if dedicated := [listener for listener in listeners if listener.address == watch.address]:
        return dedicated
    # The listeners on other tasks' addresses are not worth a scan of /proc.
    if watch.address:
        listeners = [listener for listener in listeners if not is_task_address(listener.address)]
    if not (inodes := {listener.inode for listener in listeners}):
        return []
    if len(task.known_inodes) > CACHE_LIMIT:
        task.known_inodes.clear()
    # A listener that clients cannot reach must not hide a later one that they can.
    known = (listener for listener in listeners if listener.inode in task.known_inodes)
    if not any(is_reachable(listener, watch.address) for listener in known):
        try:
            task.known_inodes.update(find_descriptors(task.list_pids(), inodes))
        except PermissionError:
            return listeners  # The task's processes are not dumpable.
    return [listener for listener in listeners if listener.inode in task.known_inodes]


def _find_descriptor(task: ProbedTask, pid: int, inodes: set[int]) -> _Socket | None:
    """Return a descriptor that the task has for one of the sockets, if it can be found. Blocks."""

    def list_tree() -> list[int]:
        return [process.pid for process in find_process_tree(procfs.all_stats(), pid)]

    sources: tuple[Callable[[], Iterable[int]], ...] = (lambda: (pid,), task.list_pids or list_tree)
    for list_pids in sources:
        with contextlib.suppress(PermissionError):
            for inode, descriptor in find_descriptors(list_pids(), inodes).items():
                return _Socket(descriptor, inode)
    return None
