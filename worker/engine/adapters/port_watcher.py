"""Watches whether tasks listen on their ports, without connecting to them.

An inspection enters the task's network namespace, which is too expensive to repeat for every idle
task. Once a task listens, the watcher only verifies that its sockets' descriptors are open.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable, Iterable
from typing import NamedTuple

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
# the other tasks, which may have opened a port, or shut down a socket without closing it.
INSPECTIONS_PER_SWEEP = 3
# Servers may close their sockets briefly while they reload.
RELOAD_S = 2.0


class _Socket(NamedTuple):
    """A listening socket, and one of the task's descriptors for it."""

    descriptor: Descriptor
    inode: int


def _are_open(sockets: Iterable[_Socket]) -> bool:
    try:
        return all(item.descriptor.read_target() == f"socket:[{item.inode}]" for item in sockets)
    except OSError:
        return False


class PortWatcher:
    """Implements `Engine.watch_ports` for the tasks of one engine."""

    def __init__(self, clock: Clock, work: BackgroundWork) -> None:
        self._clock = clock
        self._work = work
        self._polling = 0
        self._idle: dict[asyncio.Future[None], list[_Socket]] = {}
        self._sweep_timer: asyncio.TimerHandle | None = None

    async def watch(self, task: ProbedTask, pid: int, watch: PortWatch) -> PortState:
        """See `Engine.watch_ports`. `pid` is the task's main process."""
        now = self._clock.now
        since = now() - watch.age_s
        deadline = math.inf if watch.timeout_s is None else now() + watch.timeout_s
        sockets, searched = list[_Socket](), set[int]()
        while True:
            state, inodes = await self._inspect(task, pid, watch)
            if not set(state.open_ports).issuperset(watch.open_ports or ()):
                await self._clock.sleep(RELOAD_S)
                state, inodes = await self._inspect(task, pid, watch)
            if state.open_ports != watch.open_ports or now() >= deadline:
                return state
            if watch.timeout_s is not None:
                await self._wait_for_poll(now() - since, deadline - now())
                continue
            if inodes != searched or not _are_open(sockets):
                sockets = await self._work.in_thread(_find_sockets, task, pid, inodes)
                searched = inodes
            await self._wait_for_sweep(sockets)

    async def _wait_for_poll(self, age_s: float, timeout_s: float) -> None:
        self._polling += 1
        try:
            delay_s = min(max(age_s * POLL_FRACTION, MIN_POLL_S), MAX_POLL_S)
            delay_s = max(delay_s, self._polling * POLL_SPACING_S)
            await self._clock.sleep(max(0.0, min(delay_s, timeout_s)))
        finally:
            self._polling -= 1

    async def _inspect(
        self, task: ProbedTask, pid: int, watch: PortWatch
    ) -> tuple[PortState, set[int]]:
        """Return the state of a task's ports, and the inode of one socket per open port."""
        try:
            listeners = await self._work.in_thread(_list_own_listeners, task, pid, watch)
        except PermissionError:
            raise Rejected("the agent is not permitted to access the task's network") from None
        except RuntimeError as error:  # No thread could be started.
            raise Retryable(str(error)) from None
        address = None if task.list_pids is None or watch.is_shared else watch.address
        inodes = {item.port: item.inode for item in listeners if is_reachable(item, address)}
        others = tuple((item.port, item.address) for item in listeners if item.port not in inodes)
        state = PortState(ports=watch.ports, open_ports=tuple(sorted(inodes)), unreachable=others)
        return state, set(inodes.values())

    async def _wait_for_sweep(self, sockets: list[_Socket]) -> None:
        """Wait until a socket is closed, or it is the caller's turn for an inspection."""
        loop = asyncio.get_running_loop()
        turn = loop.create_future()
        self._idle[turn] = sockets
        self._sweep_timer = self._sweep_timer or loop.call_later(SWEEP_PERIOD_S, self._sweep)
        try:
            await turn
        finally:
            del self._idle[turn]

    def _sweep(self) -> None:
        known = [(turn, sockets) for turn, sockets in self._idle.items() if sockets]
        due = [turn for turn, sockets in self._idle.items() if not sockets]
        del due[INSPECTIONS_PER_SWEEP:]
        due += [turn for turn, _ in known[:1]]
        due += [turn for turn, sockets in known[1:] if not _are_open(sockets)]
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
    dedicated = [listener for listener in listeners if listener.address == watch.address]
    served = {listener.port for listener in dedicated}
    # The listeners on other tasks' addresses are not worth a scan of /proc.
    others = [
        listener
        for listener in listeners
        if listener.port not in served and not (watch.address and is_task_address(listener.address))
    ]
    if len(task.known_inodes) > CACHE_LIMIT:
        task.known_inodes.clear()
    # A listener that clients cannot reach must not hide a later one that they can.
    known = (listener for listener in others if listener.inode in task.known_inodes)
    served.update(listener.port for listener in known if is_reachable(listener, watch.address))
    if inodes := {listener.inode for listener in others if listener.port not in served}:
        try:
            task.known_inodes.update(find_descriptors(task.list_pids(), inodes))
        except PermissionError:
            return dedicated + others  # The task's processes are not dumpable.
    return dedicated + [listener for listener in others if listener.inode in task.known_inodes]


def _find_sockets(task: ProbedTask, pid: int, inodes: set[int]) -> list[_Socket]:
    """Return the task's descriptors for the sockets, or none if any cannot be found. Blocks."""

    def list_tree() -> list[int]:
        return [process.pid for process in find_process_tree(procfs.all_stats(), pid)]

    sources: tuple[Callable[[], Iterable[int]], ...] = (lambda: (pid,), task.list_pids or list_tree)
    for list_pids in sources:
        with contextlib.suppress(PermissionError):
            descriptors = find_descriptors(list_pids(), inodes)
            if descriptors.keys() == inodes:
                return [_Socket(descriptor, inode) for inode, descriptor in descriptors.items()]
    return []
