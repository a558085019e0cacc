"""The runtime environment of a process: clock, randomness, tasks, network and disk.

Actors receive an `Env` in their constructor, so the same actor runs on a real event loop in
production and on a simulated one with virtual time in tests. Each part is a `Protocol`, and most
have their production implementation here. `Transport` and `Datagrams` are implemented in
`skep.rpc`, and `Disk` in `skep.runtime.disk`. Core modules import only `Random` and `Ids` from this
module.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Mapping
from typing import Any, NamedTuple, NewType, Protocol, TypeVar

T = TypeVar("T")

Monotonic = NewType("Monotonic", float)
"""Seconds on this process's monotonic clock. Only meaningful locally; never store or send it."""

WallNs = NewType("WallNs", int)
"""Nanoseconds since the Unix epoch. The wall clock can jump, so use it only for timestamps that are
stored or displayed.
"""

Random = random.Random
"""A random number generator.

Each component gets a separate one, so that an extra draw in one does not affect the others.
"""

ID_ALPHABET = "0123456789abcdefghijklmnopqrstuvwxyz"
ID_LENGTH = 25
# Maps each byte to an ID character. The slight bias leaves 129.2 random bits in 25 characters.
_CHARACTERS = bytes(ord(ID_ALPHABET[byte % len(ID_ALPHABET)]) for byte in range(256))


# --------------------------------------------------------------------------------------- time


class Timer(Protocol):
    """A scheduled callback."""

    def cancel(self) -> None:
        """Cancel the callback if it has not run yet. This is idempotent."""


class Clock(Protocol):
    """Time, timers and timeouts. The default methods use the running event loop."""

    def now(self) -> Monotonic:
        """Return the monotonic time in seconds."""
        return Monotonic(asyncio.get_running_loop().time())

    def wall(self) -> WallNs:
        """Return the wall-clock time in nanoseconds since the Unix epoch."""
        return WallNs(time.time_ns())

    def call_at(self, when: float, callback: Callable[[], None]) -> Timer:
        """Run `callback` on the loop at monotonic time `when`."""
        return asyncio.get_running_loop().call_at(when, callback)

    async def sleep(self, delay_s: float) -> None:
        """Wait for `delay_s` seconds."""
        await asyncio.sleep(delay_s)

    async def within(self, deadline_s: float, awaitable: Awaitable[T]) -> T:
        """Await a result. After `deadline_s`, cancel the awaitable and raise TimeoutError."""
        async with asyncio.timeout(deadline_s):
            return await awaitable


class LoopClock(Clock):
    """The clock of the running event loop, which is virtual in the simulator."""


# ---------------------------------------------------------------------------------------- ids


class Ids(Protocol):
    """A generator of unique IDs for new objects."""

    def new_id(self) -> str:
        """Return a new ID of 25 lowercase letters and digits, with 129 random bits."""

    def new_raft_id(self) -> int:
        """Return a new random Raft ID, a positive integer below 2**63."""


class RandomIds:
    """Generates IDs from `rng`, which is seeded in the simulator and from the OS in production."""

    def __init__(self, rng: Random) -> None:
        self._rng = rng

    def new_id(self) -> str:
        return self._rng.randbytes(ID_LENGTH).translate(_CHARACTERS).decode("ascii")

    def new_raft_id(self) -> int:
        return self._rng.getrandbits(62) + 1


# ---------------------------------------------------------------------------------- transport


class Stream(Protocol):
    """A bidirectional stream of frames, delivered in order and at most once.

    It can break at any time.
    """

    @property
    def peer(self) -> str:
        """The peer's address, for logging."""

    @property
    def certificate(self) -> bytes:
        """The peer's PEM certificate, or b"" if none was requested."""

    async def send(self, frame: bytes) -> None:
        """Send a frame, waiting if the peer is slow to read.

        Raises the same errors as `receive`. After a failure, `receive` may still return frames and
        a more specific error.
        """

    async def receive(self) -> bytes | None:
        """Return the next frame, or None once the peer has closed the stream.

        Raises:
            CallError: The server ended the stream with an error.
            StreamBroken: The connection was lost.
        """

    async def close(self) -> None:
        """Close the stream in both directions. This is idempotent."""


CallHandler = Callable[[bytes], Awaitable[bytes]]
"""Handles one request. CallError, Rejected and Retryable all reach the caller as CallError."""

StreamHandler = Callable[[Stream], Awaitable[None]]
"""Serves one stream until it returns. A CallError that it raises is sent to the caller."""


class Authorize(Protocol):
    """A callback that authorizes a call before it is served."""

    def __call__(self, method: str, request: bytes = b"", /) -> None:
        """Raise CallError to deny the call. `request` is empty for streams."""


CONCURRENT_RESPONSES = 4
"""The default number of large responses of one kind that are built for a caller at a time."""


class Meter(Protocol):
    """Tracks the server time used by each caller (`skep.domain.identity.current_caller`).

    The default methods charge nothing and enforce no limits.
    """

    async def charge(self, work: Awaitable[T], size: int | None = None) -> T:
        """Wait until the caller is admitted, then run `work` and charge the caller for its time.

        Args:
            work: The handler of a request or stream.
            size: The size of the request in bytes; None for a stream.

        Raises:
            CallError: RESOURCE_EXHAUSTED if the caller has too many queued requests or the wait
                takes too long.
        """
        return await work

    async def wait(self) -> None:
        """Wait until the caller is no longer throttled.

        Call this before expensive work that follows an `await`, and never while holding a lock that
        other callers need.

        Raises:
            CallError: RESOURCE_EXHAUSTED if the wait takes too long.
        """
        return None

    def build_response(
        self, queue: str, limit: int = CONCURRENT_RESPONSES
    ) -> contextlib.AbstractAsyncContextManager[None]:
        """Wait until a large response may be built for the caller, and hold that permission.

        Args:
            queue: The kind of response, in the plural. Blocks of one kind must not be nested.
            limit: How many of the caller's responses of this kind can be built concurrently.

        Raises:
            CallError: RESOURCE_EXHAUSTED if the wait takes too long, or if the caller has too many
                unread responses.
        """
        return contextlib.nullcontext()

    def hold_response(self, size: int) -> Callable[[], None] | None:
        """Account for a response of `size` bytes that stays in memory until the caller reads it.

        Returns:
            A function to call once the response is sent or dropped, or None if it is not tracked.

        Raises:
            CallError: UNKNOWN if the caller has too many unread responses. The response must then
                be dropped.
        """
        return None

    def hold_response_in_task(self, size: int) -> None:
        """Call `hold_response`, and release the response when the current task finishes."""
        if (release := self.hold_response(size)) and (task := asyncio.current_task()):
            task.add_done_callback(lambda _: release())

    @contextlib.contextmanager
    def hold_frame(self, size: int) -> Iterator[None]:
        """Call `hold_response` for a frame of a stream, and release it when the block ends."""
        release = self.hold_response(size)
        try:
            yield
        finally:
            if release is not None:
                release()

    def run_limited(self, function: Callable[[], T]) -> T:
        """Call a function within the caller's time limit; see `Sandbox.run_limited`."""
        return function()

    async def run_isolated(self, function: Callable[..., T], *arguments: object) -> T:
        """Wait until the caller is admitted, then run a function with `Sandbox.run_isolated`."""
        return function(*arguments)


class Unmetered(Meter):
    """A meter without limits, for servers that only have trusted callers."""


class Service(NamedTuple):
    """The handlers and access control hooks of a server."""

    calls: Mapping[str, CallHandler] = {}
    """Unary handlers by full method name, such as "skep.v1.Control/GetNode"."""
    streams: Mapping[str, StreamHandler] = {}
    """Stream handlers by full method name."""
    authorize: Authorize | None = None
    """Called before every call and stream, including health checks. Raises CallError to deny it.

    The caller is in `skep.domain.identity.current_caller`. None allows everything, which is meant
    for sockets in private directories.
    """
    authenticate: Callable[[], Awaitable[None]] | None = None
    """Awaited before `authorize`.

    Refreshes the service's state if the caller is unknown, and raises CallError if that fails.
    """
    guard: Callable[[StreamHandler], StreamHandler] | None = None
    """Wraps the streams that the server itself provides, such as health checks."""
    meter: Meter = Unmetered()
    """Accounts for the server's work outside the handlers, such as message conversion."""


class Listener(Protocol):
    """A listening server."""

    @property
    def address(self) -> str:
        """The bound address, such as "127.0.0.1:40123" or "unix:/run/x.sock"."""

    async def close(self) -> None:
        """Stop listening and drop all open connections."""


class Channel(Protocol):
    """A client connection to one address, established on the first call."""

    async def call(self, method: str, request: bytes, *, deadline_s: float) -> bytes:
        """Send a request and return the response. Raise CallError on failure."""

    async def open(self, method: str, *, deadline_s: float) -> Stream:
        """Open a stream. `deadline_s` applies only to connecting. Raise CallError on failure."""

    async def close(self) -> None:
        """Close the connection. This is idempotent."""


class Transport(Protocol):
    """A transport for calls and streams between processes."""

    async def listen(self, address: str, service: Service) -> Listener:
        """Serve `service` on `address`. Port 0 picks a free port. Raise OSError on failure."""

    def channel(self, address: str) -> Channel:
        """Return a channel to `address`."""


SendReply = Callable[[bytes], None]
"""Sends a reply to the sender of a datagram."""


class DatagramSocket(Protocol):
    """An open datagram socket."""

    def send(self, data: bytes) -> None:
        """Send a datagram to the peer. The socket must be connected."""

    def close(self) -> None:
        """Stop receiving and close the socket. This is idempotent."""


class Datagrams(Protocol):
    """Small, unauthenticated messages that can be lost, duplicated or reordered."""

    def listen(self, address: str, receive: Callable[[bytes, SendReply], None]) -> DatagramSocket:
        """Receive datagrams on "host:port". Raise OSError if the address is in use."""

    async def connect(self, address: str, receive: Callable[[bytes], None]) -> DatagramSocket:
        """Return a socket connected to `address`. Raise OSError on failure."""


# --------------------------------------------------------------------------------------- disk


class File(Protocol):
    """An append-only file."""

    def append(self, data: bytes) -> None:
        """Append data, which is not durable until `sync` returns. Raise OSError on failure."""

    async def sync(self) -> None:
        """Make all appended data durable. After an OSError, the file must not be used again."""

    async def write(self, parts: Iterable[bytes], *, low_latency: bool = False) -> None:
        """Append and sync in the disk thread, which also consumes the iterator.

        After an OSError, the file must not be used again.

        Args:
            parts: The data to append.
            low_latency: The write is small and the process is probably otherwise idle. On a fast
                disk, it then runs in the calling thread. The file may also be padded with zeros,
                which readers can see and later writes overwrite.
        """

    def truncate(self, size: int) -> None:
        """Truncate the file to `size` bytes, removing any padding.

        The change is durable after the next `sync`.
        """

    def size(self) -> int:
        """Return the size in bytes, including unsynced data and excluding padding."""

    def close(self) -> None:
        """Close the file without syncing it. This is idempotent."""


class Reader(Protocol):
    """An open file that stays readable even if it is later replaced or removed."""

    def size(self) -> int:
        """Return the size of the file in bytes."""

    async def read(self, offset: int, size: int) -> bytes:
        """Read `size` bytes at `offset`, or fewer at the end. Raise OSError on failure."""

    def close(self) -> None:
        """Close the file. This is idempotent."""


class Disk(Protocol):
    """The data directory of a process. All paths are relative to it."""

    @property
    def directory(self) -> str:
        """The path of the directory, for use in messages."""

    def open(self, path: str) -> File:
        """Open a file for appending, creating it and its parent directories if necessary."""

    def read(self, path: str) -> bytes | None:
        """Return the content of a file, or None if it does not exist."""

    def reader(self, path: str) -> Reader | None:
        """Open a large file for reading in chunks. Return None if it does not exist."""

    async def replace(self, path: str, data: bytes) -> None:
        """Replace a file atomically and durably."""

    async def write(self, path: str, parts: Iterable[bytes]) -> None:
        """Replace a large file atomically.

        The disk thread consumes the iterator, interleaved with other work. If the iterator raises
        an exception, the old file is left in place.
        """

    def remove(self, path: str) -> None:
        """Remove a file or directory tree, if it exists."""

    def quarantine_file(self, path: str, reason: str) -> None:
        """Quarantine an unreadable file and log the reason. See `skep.runtime.quarantine`."""

    async def discard(self, path: str) -> None:
        """Remove a large file in the disk thread, if it exists."""

    def list(self, path: str) -> tuple[str, ...]:
        """Return the sorted entries of a directory, or () if it does not exist."""

    async def free_bytes(self) -> int:
        """Return the free disk space in bytes. Raise OSError on failure."""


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
    """Limits the resources spent on untrusted input.

    The default methods enforce no limits, as in the simulator. See `skep.runtime.sandbox` for the
    production implementation.
    """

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
            CallError: RESOURCE_EXHAUSTED if the machine is too busy to run it in time.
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
    """Do nothing. This is the production default, since only the simulator delays actors."""


class Env(NamedTuple):
    """The runtime environment of a process."""

    node: str
    """The node's name, for logging."""
    clock: Clock
    rng: Random
    ids: Ids
    tasks: Spawn
    transport: Transport
    disk: Disk
    turn: Callable[[], Awaitable[None]] = _no_turn
    """Awaited by every actor before each message.

    The simulator uses it to pause a node, as garbage collection or a busy machine would.
    """
    uptime: Callable[[], float] = _uptime
    """Returns the machine's uptime in seconds, including suspend. All local processes share it."""
    datagrams: Datagrams | None = None
    """Datagram sockets. If None, everything is sent over `transport`."""
    sandbox: Sandbox = NoSandbox()

    def now(self) -> Monotonic:
        """Return the monotonic time in seconds."""
        return self.clock.now()

    def until_tick(self, period_s: float) -> float:
        """Return the number of seconds until `now` is the next multiple of `period_s`.

        Periodic checks that sleep for this long wake up together. This saves CPU time, because the
        wakeup is most of their cost.
        """
        # A timer can fire slightly early. Treat that as being on the tick, not just before it.
        return period_s - (self.now() + _EARLY_S) % period_s + _EARLY_S

    def wall(self) -> WallNs:
        """Return the wall-clock time in nanoseconds since the Unix epoch."""
        return self.clock.wall()

    def spawn(self, name: str, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start a named task; see `Spawn.spawn`."""
        return self.tasks.spawn(name, work)

    def fork_rng(self, component: str) -> Random:
        """Return a random number generator for one component, seeded from `rng`."""
        return random.Random(f"{component}:{self.rng.getrandbits(64)}")


def real_env(
    node: str, transport: Transport, disk: Disk, datagrams: Datagrams | None = None
) -> Env:
    """Create the production environment for a process."""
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
