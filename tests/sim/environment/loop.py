"""An event loop with virtual time and randomized callback order.

The loop never sleeps: when no callback is ready, time jumps to the next timer. Callbacks that are
ready at the same instant run in an order drawn from the seed, so a hidden ordering dependency fails
reproducibly with some seed.

Through its context, each callback belongs to an `Owner`, which is one incarnation of a simulated
process. An owner can be paused, as with SIGSTOP, or killed. A killed owner never runs again, not
even its finally blocks, just as after a power loss.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import gc
import heapq
import itertools
import logging
import random
import zlib
from collections.abc import Callable, Coroutine, Generator
from typing import Any, TypeVar

from tests.sim.environment.trace import Trace

T = TypeVar("T")

# Nonzero, to expose code that treats an early time as "never".
START_S = 1_000.0
# Each await in a finally block requires another close. No finally block in Skep has this many.
CLOSE_ATTEMPTS = 20
# Simulated time that canceled tasks get to finish when the world has ended.
_SETTLE_S = 60.0
# As in asyncio, rebuilding the heap pays off once most of its timers are canceled.
HEAP_REBUILD_MINIMUM = 200


class WorldHalted(Exception):
    """The main coroutine is still waiting, but nothing is scheduled."""


class UnhandledErrors(Exception):
    """Errors in callbacks, or in tasks that were never awaited."""


class Owner:
    """One incarnation of a simulated process. Its callbacks are paused or killed together."""

    def __init__(self, loop: SimulatedLoop, name: str) -> None:
        self.name = name
        self.is_dead = False
        self.is_held = False
        self.tasks: dict[SimulatedTask[Any], None] = {}
        self._loop = loop
        loop.owners.append(self)
        self.deferred: list[_Handle] = []
        self._context = contextvars.Context()
        self._context.run(_OWNER.set, self)

    def context(self) -> contextvars.Context:
        """Return a context that assigns everything scheduled in it to this owner."""
        return self._context.copy()

    def hold(self) -> None:
        """Pause the process, as SIGSTOP does. Due callbacks are deferred."""
        self.is_held = not self.is_dead

    def resume(self) -> None:
        """Resume a paused process, and schedule its deferred callbacks."""
        self.is_held = False
        self._loop._ready.extend(self.deferred)
        self.deferred.clear()

    def kill(self) -> None:
        """Kill this incarnation. Its tasks stay suspended forever."""
        self.is_dead, self.is_held = True, False
        self.deferred.clear()


_OWNER: contextvars.ContextVar[Owner | None] = contextvars.ContextVar("owner", default=None)


def current_owner() -> Owner | None:
    """Return the process that is currently running, or None for the scenario itself."""
    return _OWNER.get()


class _Handle:
    """A scheduled callback. Replaces asyncio's handles, which cost several Python calls each."""

    __slots__ = ("args", "callback", "context", "timer_loop")

    def __init__(
        self, callback: Any, args: tuple[Any, ...], context: contextvars.Context | None
    ) -> None:
        self.callback = callback
        """None once the handle is canceled."""
        self.args = args
        self.context = contextvars.copy_context() if context is None else context
        self.timer_loop: SimulatedLoop | None = None
        """The loop, while the handle is in its heap of timers."""

    def cancel(self) -> None:
        if self.timer_loop is not None:
            self.timer_loop._timer_cancelled_count += 1
        self.callback, self.args, self.timer_loop = None, (), None

    def cancelled(self) -> bool:
        return self.callback is None


class _Due(float):
    """A timer's due time. Comparing floats avoids a Python method call per heap comparison."""

    __slots__ = ("handle",)
    handle: _Handle


class SimulatedTask(asyncio.Task[T]):
    """A task that hashes by serial number, so that sets of tasks iterate deterministically."""

    def __init__(self, coro: Coroutine[Any, Any, T], *, serial: int, **options: Any) -> None:
        self._serial = serial
        super().__init__(coro, **options)

    def __hash__(self) -> int:
        return self._serial

    def abandon(self) -> None:
        """Release the frames of a suspended task, silently and without the loop."""
        self._log_destroy_pending = False
        waited_for = getattr(self, "_fut_waiter", None)
        if waited_for is not None:
            # Do not log an error that the task would have received.
            waited_for._log_traceback = False
        coro = self.get_coro()
        assert coro is not None
        for _ in range(CLOSE_ATTEMPTS):
            if self.done() or getattr(coro, "cr_frame", None) is None:
                return
            with contextlib.suppress(BaseException):
                coro.close()


class SimulatedLoop(asyncio.BaseEventLoop):
    """The virtual-time event loop. If `step_trace` is set, it records every callback."""

    # Every future calls this. `bool()` returns False without creating a Python frame.
    get_debug = bool

    def __init__(self, seed: int) -> None:
        super().__init__()
        self.virtual_now = START_S
        self.problems: list[str] = []
        self.owners: list[Owner] = []
        self.step_trace: Trace | None = None
        self.after_each: list[Callable[[], None]] = []
        self.order_digest = 0
        self._order = random.Random(f"order:{seed}")
        self._serials = itertools.count(1)
        self._tasks: dict[SimulatedTask[Any], None] = {}
        self._ready: list[_Handle] = []
        self._scheduled: list[_Due]
        self._timer_cancelled_count: int
        self._clock_resolution = 1e-9
        self.set_exception_handler(self._note_problem)

    def time(self) -> float:
        return self.virtual_now

    def create_task(self, coro: Any, *, name: Any = None, context: Any = None, **_: Any) -> Any:
        task: SimulatedTask[Any] = SimulatedTask(
            coro, serial=next(self._serials), loop=self, name=name, context=context
        )
        owner = _OWNER.get() if context is None else context.get(_OWNER)
        tasks = self._tasks if owner is None else owner.tasks
        tasks[task] = None
        task.add_done_callback(lambda done: tasks.pop(done, None), context=contextvars.Context())
        return task

    def call_at(  # type: ignore[override]
        self, when: float, callback: Any, *args: Any, context: Any = None
    ) -> Any:
        due = _Due(when)
        due.handle = handle = _Handle(callback, args, context)
        handle.timer_loop = self
        heapq.heappush(self._scheduled, due)
        return handle

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Any, *args: Any, context: Any = None
    ) -> Any:
        return self.call_at(self.virtual_now + delay, callback, *args, context=context)

    def call_soon(  # type: ignore[override]
        self, callback: Any, *args: Any, context: Any = None
    ) -> Any:
        handle = _Handle(callback, args, context)
        self._ready.append(handle)
        return handle

    call_soon_threadsafe = call_soon  # type: ignore[assignment]

    def run_in_executor(  # type: ignore[override]
        self, executor: Any, func: Any, *args: Any
    ) -> Any:
        raise RuntimeError(f"cannot run {func} in a thread: threads are not simulated")

    def _run_once(self) -> None:
        self._collect_due()
        batch, self._ready = self._ready, []
        if len(batch) > 1:
            self._order.shuffle(batch)
        self.order_digest = zlib.crc32(
            b"%d %.9f" % (len(batch), self.virtual_now), self.order_digest
        )
        for handle in batch:
            owner = handle.context.get(_OWNER)
            if handle.callback is None or (owner is not None and owner.is_dead):
                continue
            if owner is not None and owner.is_held:
                owner.deferred.append(handle)
                continue
            if self.step_trace is not None:
                self.step_trace.note("step", _describe(handle.callback))
            try:
                handle.context.run(handle.callback, *handle.args)
            except (SystemExit, KeyboardInterrupt):
                raise
            except BaseException as error:
                self.problems.append(f"Exception in {_describe(handle.callback)}: {error!r}")
        for check in self.after_each:
            check()
        # As in asyncio, a handle must not keep a finished task's frames alive. In Python 3.12,
        # those frames may refer to this one.
        del handle
        batch.clear()

    def _collect_due(self) -> None:
        """Move due timers to the ready queue, advancing time if nothing is ready."""
        scheduled, ready = self._scheduled, self._ready
        if self._timer_cancelled_count * 2 > len(scheduled) > HEAP_REBUILD_MINIMUM:
            scheduled[:] = [due for due in scheduled if due.handle.callback is not None]
            heapq.heapify(scheduled)
            self._timer_cancelled_count = 0
        while scheduled:
            due = scheduled[0]
            handle = due.handle
            if handle.callback is None:
                self._timer_cancelled_count -= 1
            else:
                if due > self.virtual_now:
                    if ready:
                        break
                    self.virtual_now = float(due)
                handle.timer_loop = None
                ready.append(handle)
            heapq.heappop(scheduled)
        if not ready:
            raise WorldHalted("simulation is deadlocked: nothing is scheduled")

    def _note_problem(self, _: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        error = context.get("exception")
        about = context.get("task") or context.get("future")
        name = about.get_name() if isinstance(about, asyncio.Task) else type(about).__name__
        self.problems.append(f"{context['message']}: {name}: {error!r}")
        del error, about

    def dispose(self) -> None:
        """Shut down the loop. Tasks of owners are abandoned, and all other tasks are canceled."""
        self.after_each.clear()
        for owner in self.owners:
            owner.kill()
        # If the world ended in the same round as its main task, a stop is still pending.
        self.call_soon(self.stop)
        self.run_forever()
        leftover = list(self._tasks)
        for task in leftover:
            task.cancel()
        if leftover:
            self.run_until_complete(_settle(leftover))
        # Errors in finally blocks are irrelevant after the world has ended.
        disabled = logging.root.manager.disable
        logging.disable(logging.CRITICAL)
        for task in leftover:
            if not task.done():
                task.abandon()
        for owner in self.owners:
            for task in list(owner.tasks):
                task.abandon()
            owner.tasks.clear()
        logging.disable(disabled)
        self.close()


async def _settle(tasks: list[SimulatedTask[Any]]) -> None:
    # A task never finishes if it waits for a task of an owner that has been killed.
    await asyncio.wait([asyncio.gather(*tasks, return_exceptions=True)], timeout=_SETTLE_S)


def _describe(callback: object) -> str:
    receiver = getattr(callback, "__self__", None)
    if isinstance(receiver, asyncio.Task):
        return receiver.get_name()
    return getattr(callback, "__qualname__", type(callback).__name__)


@contextlib.contextmanager
def _quiet_collector() -> Generator[None]:
    """Defer garbage collection to the end, so that its timing does not depend on earlier runs."""
    gc.freeze()
    gc.disable()
    try:
        yield
    finally:
        gc.collect()
        gc.enable()
        gc.unfreeze()


def run(seed: int, main: Coroutine[Any, Any, T]) -> T:
    """Run `main` in a new simulated loop, and return its result.

    Raises:
        WorldHalted: `main` is waiting, but nothing is scheduled.
        UnhandledErrors: A callback or an unawaited task raised an exception.
    """
    loop = SimulatedLoop(seed)
    with _quiet_collector():
        try:
            result = loop.run_until_complete(main)
        finally:
            loop.dispose()
    if loop.problems:
        raise UnhandledErrors("\n".join(loop.problems))
    return result
