"""The runtime of a process: its clock, random numbers, tasks, network and disk.

Actors get an `Env` in their constructor, so that the same actor runs on a real loop in production
and, in tests, on a simulated one under virtual time. Each part is a `Protocol` with its production
implementation beside it; the `Transport` needs gRPC and is in `skep.rpc`, as are the `Datagrams`,
the `Disk` in `skep.runtime.disk`. Cores don't import this module, except for `Random` and `Ids`.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, NewType, ParamSpec, Protocol, TypeVar

P = ParamSpec("P")
T = TypeVar("T")

Monotonic = NewType("Monotonic", float)
"""Seconds on this process's monotonic clock. Never stored or sent: other processes have others."""

WallNs = NewType("WallNs", int)
"""Nanoseconds since the Unix epoch. May jump, so it is only for storing and showing."""

Random = random.Random
"""A random number generator. Each component has its own, so that one more draw in a component
doesn't change what the others get."""

ID_ALPHABET = "0123456789abcdefghijklmnopqrstuvwxyz"
ID_LENGTH = 25
# The character of each byte. A few are slightly more frequent: 25 of them have 129.2 random bits.
_CHARACTERS = bytes(ord(ID_ALPHABET[byte % len(ID_ALPHABET)]) for byte in range(256))


# --------------------------------------------------------------------------------------- time


class Timer(Protocol):
    """A scheduled callback."""

    def cancel(self) -> None:
        """Cancel the callback, if it hasn't run; idempotent."""


class Clock(Protocol):
    """Time, timers and timeouts: those of the running loop, unless a class has its own."""

    def now(self) -> Monotonic:
        """Seconds on this process's monotonic clock."""
        return Monotonic(asyncio.get_running_loop().time())

    def wall(self) -> WallNs:
        """The time of day, in nanoseconds since the epoch."""
        return WallNs(time.time_ns())

    def call_at(self, when: float, callback: Callable[[], None]) -> Timer:
        """Run `callback` on the loop at monotonic time `when`."""
        return asyncio.get_running_loop().call_at(when, callback)

    async def sleep(self, delay_s: float) -> None:
        """Wait for `delay_s` seconds."""
        await asyncio.sleep(delay_s)

    async def within(self, deadline_s: float, awaitable: Awaitable[T]) -> T:
        """The awaitable's result; raises TimeoutError after `deadline_s` and cancels it."""
        async with asyncio.timeout(deadline_s):
            return await awaitable


class LoopClock(Clock):
    """The running loop's clock; virtual time on a simulated loop."""


# ---------------------------------------------------------------------------------------- ids


class Ids(Protocol):
    """Unique ids for new objects."""

    def new_id(self) -> str:
        """25 lower-case characters with 129 random bits."""

    def new_raft_id(self) -> int:
        """A random positive integer below 2**63, never reused."""


class RandomIds:
    """Ids drawn from `rng`: seeded in the simulator, the system's own source in production."""

    def __init__(self, rng: Random) -> None:
        self._rng = rng

    def new_id(self) -> str:
        return self._rng.randbytes(ID_LENGTH).translate(_CHARACTERS).decode("ascii")

    def new_raft_id(self) -> int:
        return self._rng.getrandbits(62) + 1


# ---------------------------------------------------------------------------------- transport


class Stream(Protocol):
    """Frames in both directions, in order and each at most once. It may break at any time."""

    @property
    def peer(self) -> str:
        """The other side's address, for logs."""

    @property
    def certificate(self) -> bytes:
        """The other side's certificate (PEM), or b"" if it wasn't requested."""

    async def send(self, frame: bytes) -> None:
        """Send one frame, waiting while the other side is slow. Raises as `receive`, which may
        still have frames, and a better reason."""

    async def receive(self) -> bytes | None:
        """The next frame, or None once the other side has closed.

        Raises CallError if the server gave an error for ending the stream, else StreamBroken.
        """

    async def close(self) -> None:
        """Close both directions; idempotent."""


CallHandler = Callable[[bytes], Awaitable[bytes]]
"""Answers one request. The caller gets CallError, Rejected and Retryable as CallError."""

StreamHandler = Callable[[Stream], Awaitable[None]]
"""Serves one stream until it returns. The caller gets its CallError."""


class Authorize(Protocol):
    """Checks calls before they are served."""

    def __call__(self, method: str, request: bytes = b"", /) -> None:
        """Raises CallError to refuse a call. `request` is empty for streams."""


class Meter(Protocol):
    """Charges a server's work to `skep.domain.identity.current_caller`. The methods here charge
    nothing and set no limits."""

    async def charge(self, work: Awaitable[T], size: int | None = None) -> T:
        """Wait for the caller's turn, then run `work` and charge the time that it takes.

        Args:
            work: The handler of a request or stream.
            size: The size of the request in bytes; None for a stream.

        Raises:
            CallError: RESOURCE_EXHAUSTED if the caller has too many requests waiting, or as `wait`.
        """
        return await work

    async def wait(self) -> None:
        """Wait until the caller has paid for its earlier work. Call it before expensive work that
        follows an `await`, and never while holding a lock that other callers need.

        Raises:
            CallError: RESOURCE_EXHAUSTED if that takes too long.
        """
        return None

    def hold_response(self, size: int) -> Callable[[], None] | None:
        """Count a response of `size` bytes that stays in memory until the caller reads it.

        Returns:
            The function to call once it is sent or dropped; None if it is not counted.

        Raises:
            CallError: UNKNOWN if the caller has too many unread responses. Drop this one.
        """
        return None

    def hold_response_in_task(self, size: int) -> None:
        """Like `hold_response`, for servers that send each response in a task of its request."""
        if (release := self.hold_response(size)) and (task := asyncio.current_task()):
            task.add_done_callback(lambda _: release())

    def run_limited(self, function: Callable[[], T]) -> T:
        """Call a function within the caller's time limit; see `Sandbox.run_limited`."""
        return function()

    async def run_isolated(self, function: Callable[..., T], *arguments: object) -> T:
        """Wait for the caller's turn in the sandbox; see `Sandbox.run_isolated`."""
        return function(*arguments)


class Unmetered(Meter):
    """The meter of a server whose callers are all trusted."""


@dataclass(frozen=True)
class Service:
    """The handlers of a server by full method name, such as "skep.v1.Control/GetNode".

    `authorize` is called with the method's name before each call and stream, including health
    checks; `skep.domain.identity.current_caller` has the caller. It raises CallError to refuse.
    None allows everything, for sockets in private folders. `recognize` is awaited before: it gets
    the service's news if it doesn't know the caller, and raises CallError if it can't. `guard`
    wraps the streams that the server itself adds, such as those of health checks. `meter` is for
    the work that the server does around a handler, such as converting messages.
    """

    calls: Mapping[str, CallHandler] = field(default_factory=dict)
    streams: Mapping[str, StreamHandler] = field(default_factory=dict)
    authorize: Authorize | None = None
    recognize: Callable[[], Awaitable[None]] | None = None
    guard: Callable[[StreamHandler], StreamHandler] | None = None
    meter: Meter = field(default_factory=Unmetered)


class Listener(Protocol):
    """A server that is listening."""

    @property
    def address(self) -> str:
        """The address that was bound: "127.0.0.1:40123" or "unix:/run/x.sock"."""

    async def close(self) -> None:
        """Stop listening and break open connections."""


class Channel(Protocol):
    """A client connection to one address, made by the first call."""

    async def call(self, method: str, request: bytes, *, deadline_s: float) -> bytes:
        """One request, one answer. Raises CallError."""

    async def open(self, method: str, *, deadline_s: float) -> Stream:
        """A new stream; `deadline_s` bounds the connecting only. Raises CallError."""

    async def close(self) -> None:
        """Close the connection; idempotent."""


class Transport(Protocol):
    """Calls and streams between processes."""

    async def listen(self, address: str, service: Service) -> Listener:
        """Serve `service` at `address`; port 0 picks a free one. Raises OSError."""

    def channel(self, address: str) -> Channel:
        """A channel to `address`."""


Answer = Callable[[bytes], None]
"""Sends a datagram back to where one came from."""


class DatagramSocket(Protocol):
    """An open socket for datagrams."""

    def send(self, data: bytes) -> None:
        """Send to the other side. Only for one that is connected."""

    def close(self) -> None:
        """Receive nothing more; idempotent."""


class Datagrams(Protocol):
    """Small messages between processes. They may get lost, be repeated, and overtake others, and
    may be from anyone."""

    def listen(self, address: str, receive: Callable[[bytes, Answer], None]) -> DatagramSocket:
        """Receive at "host:port" what anyone sends. Raises OSError when the address is taken."""

    async def connect(self, address: str, receive: Callable[[bytes], None]) -> DatagramSocket:
        """A socket that sends to `address`, and receives from there. Raises OSError."""


# --------------------------------------------------------------------------------------- disk


class File(Protocol):
    """One append-only file."""

    def append(self, data: bytes) -> None:
        """Add bytes at the end. Not durable before `sync` has returned. Raises OSError."""

    async def sync(self) -> None:
        """Make everything appended so far durable. After an OSError the file must not be used."""

    async def write(self, parts: Iterable[bytes], *, is_alone: bool = False) -> None:
        """Append and sync in the disk's thread, which also runs the iterator. After an OSError the
        file must not be used.

        `is_alone` says that the parts are small, and that the process likely has nothing else to do
        meanwhile. A quick disk is then waited for in the caller's thread. The file may also get
        padding: zeros after its end, which readers see, and which later writes replace.
        """

    def truncate(self, size: int) -> None:
        """Cut the file down to `size` bytes, without padding; durable after the next `sync`."""

    def size(self) -> int:
        """The size in bytes, durable or not, without padding."""

    def close(self) -> None:
        """Idempotent; does not sync."""


class Reader(Protocol):
    """A file as it was when opened, even if it is replaced or removed later."""

    def size(self) -> int:
        """Bytes in the file."""

    async def read(self, offset: int, size: int) -> bytes:
        """`size` bytes from `offset` on, or fewer at the end. Raises OSError."""

    def close(self) -> None:
        """Idempotent."""


class Disk(Protocol):
    """The folder of one process. Paths are relative to it."""

    @property
    def folder(self) -> str:
        """Its path, for messages."""

    def open(self, path: str) -> File:
        """Open for appending, creating the file and its folders if necessary."""

    def read(self, path: str) -> bytes | None:
        """The whole file; None if there is none."""

    def reader(self, path: str) -> Reader | None:
        """Open a big file for reading in pieces; None if there is none."""

    async def replace(self, path: str, data: bytes) -> None:
        """Durably replace a whole file: a crash leaves the old one or the new one."""

    async def write(self, path: str, parts: Iterable[bytes]) -> None:
        """Replace a big file. The disk's thread runs the iterator, with other work between the
        parts. If the iterator raises, the old file stays."""

    def remove(self, path: str) -> None:
        """Remove a file, or a folder with its content, if it exists."""

    def set_aside(self, path: str, why: str) -> None:
        """Move a file that can't be read out of the way, and log it; see
        `skep.runtime.quarantine`."""

    async def discard(self, path: str) -> None:
        """Remove a big file in the disk's thread, if it exists."""

    def list(self, path: str) -> tuple[str, ...]:
        """The sorted names in a folder; empty if it doesn't exist."""

    async def free_bytes(self) -> int:
        """The free space. Raises OSError."""


# ------------------------------------------------------------------------------------ spawning


class Spawn(Protocol):
    """Starts the asyncio tasks of one process."""

    def spawn(self, name: str, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start a named task and keep a reference to it."""


class LoopSpawn:
    """Starts tasks on the running loop."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[Any]] = set()

    def spawn(self, name: str, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        task = asyncio.get_running_loop().create_task(work, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task


# ------------------------------------------------------------------------------------- sandbox


class Sandbox(Protocol):
    """Bounds work on untrusted input. The methods here set no limits, as in the simulator; see
    `skep.runtime.sandbox` for production."""

    def run_limited(self, limit_s: float, function: Callable[[], T]) -> T:
        """Call a function in this process, and interrupt it after `limit_s` seconds.

        The function can stop at any line, so it must not modify state that outlives the call.

        Raises:
            BudgetExceeded: It was interrupted.
        """
        return function()

    async def run_isolated(self, function: Callable[..., T], *arguments: object) -> T:
        """Call a pure, module-level function in a child process with limited time and memory.

        Raises:
            BudgetExceeded: It exceeded a limit, or its result is too large.
            Exception: Whatever the function raised.
        """
        return function(*arguments)


class NoSandbox(Sandbox):
    """Runs everything in this process, without limits."""


# ----------------------------------------------------------------------------------------- env


_EARLY_S = 0.001


def _uptime() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)


async def _no_turn() -> None:
    """Production doesn't delay actors."""


@dataclass(frozen=True)
class Env:
    """The runtime of one process.

    `node` is the node's name, for logs. Every actor awaits `turn` before each message; the
    simulator delays a node there, as garbage collection or a busy machine would. `uptime` is the
    machine's, in seconds including sleep: the same clock for all of its processes. Without
    `datagrams`, everything is sent by `transport`.
    """

    node: str
    clock: Clock
    rng: Random
    ids: Ids
    tasks: Spawn
    transport: Transport
    disk: Disk
    turn: Callable[[], Awaitable[None]] = _no_turn
    uptime: Callable[[], float] = _uptime
    datagrams: Datagrams | None = None
    sandbox: Sandbox = field(default_factory=NoSandbox)

    def now(self) -> Monotonic:
        """Monotonic seconds of this process."""
        return self.clock.now()

    def until_tick(self, period_s: float) -> float:
        """The seconds until `now` is the next multiple of a period. Regular checks that wait this
        long wake the process together, and waking up is most of what they cost."""
        # A timer may be a little early, and is then at its tick, not before it.
        return period_s - (self.now() + _EARLY_S) % period_s + _EARLY_S

    def wall(self) -> WallNs:
        """Nanoseconds since the epoch."""
        return self.clock.wall()

    def spawn(self, name: str, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start a named task; see `Spawn.spawn`."""
        return self.tasks.spawn(name, work)

    def fork_rng(self, component: str) -> Random:
        """A generator for one component, seeded from this one."""
        return random.Random(f"{component}:{self.rng.getrandbits(64)}")


def real_env(
    node: str, transport: Transport, disk: Disk, datagrams: Datagrams | None = None
) -> Env:
    """The production runtime of one process."""
    rng = random.SystemRandom()
    return Env(
        node=node,
        clock=LoopClock(),
        rng=rng,
        ids=RandomIds(rng),
        tasks=LoopSpawn(),
        transport=transport,
        disk=disk,
        datagrams=datagrams,
    )
