"""Reads repositories through child processes, so that the manager never parses a server's data.

Credentials are passed on stdin. The child's stderr is discarded, because libraries quote their
input in errors.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
from collections import Counter
from collections.abc import AsyncIterator, Sequence

import msgspec

from skep.domain.base import decoder, encode
from skep.errors import BudgetExceeded, Rejected
from skep.manager.controllers.git.core.reports import (
    CPU_LIMIT_S,
    EXIT_OUT_OF_MEMORY,
    LENGTH_BYTES,
    MEMORY_LIMIT_BYTES,
    GitFailed,
    Job,
    Report,
    reject_oversized,
    validate_result,
)
from skep.manager.controllers.git.core.repositories import Head, ReadRequest, ReadResult, Remote
from skep.manager.controllers.git.core.urls import normalize_spec, validate_credentials
from skep.manager.orchestration.identity.budgets import BATCH, VALUES_LIMIT, has_more_values
from skep.runtime.confinement.grant import OPT_OUT

POLL_DEADLINE_S, READ_DEADLINE_S = 45.0, 120.0
# A child typically has 30 to 60 MB of memory, and spends most of its time waiting.
CHILDREN_LIMIT = 6
CHILDREN_PER_USER = 3
RESERVED_CHILDREN = 2
"""How many children are only for users who have none."""
# A stack is limited like the request that plans it.
RESULT_LIMIT_BYTES = BATCH.size_bytes
HEAD_LIMIT_BYTES = 32 * 1024
# The head and the result, for two commits.
_READ_REPORTS_LIMIT = 4
_READER = "skep.manager.controllers.git.adapters.reader"
_EXCEEDED = {
    -signal.SIGXCPU: f"needs more than {CPU_LIMIT_S} s of CPU time",
    EXIT_OUT_OF_MEMORY: f"needs more than {MEMORY_LIMIT_BYTES >> 20} MiB of memory",
}


class ChildRepositories:
    """The production `Repositories`. The deadlines do not include waiting for a free child."""

    def __init__(
        self, poll_deadline_s: float = POLL_DEADLINE_S, read_deadline_s: float = READ_DEADLINE_S
    ) -> None:
        self._poll_deadline_s, self._read_deadline_s = poll_deadline_s, read_deadline_s
        self._decode = decoder(Report)

    async def poll(self, remotes: Sequence[Remote]) -> Sequence[Head]:
        errors = [_find_error(remote) for remote in remotes]
        valid = tuple(remote for remote, error in zip(remotes, errors, strict=True) if not error)
        results: dict[int, ReadResult] = {}
        failure = "the process that reads repositories reported no result"
        try:
            if valid:
                await self._run(Job(remotes=valid), results)
        except GitFailed as error:
            failure = str(error)
        except BudgetExceeded as error:
            failure = f"polling {error}; check the Git server"
        heads = (
            results[i].head if i in results else Head(error=failure) for i in range(len(valid))
        )
        return [Head(error=error) if error else next(heads) for error in errors]

    async def read(self, request: ReadRequest) -> ReadResult:
        if problem := _find_error(request.remote):
            return ReadResult(head=Head(error=problem))
        results: dict[int, ReadResult] = {}
        try:
            await self._run(Job(request=request), results)
        except GitFailed as error:
            return ReadResult(head=Head(error=str(error)))
        except BudgetExceeded as error:
            if not results or results[0].head.error:
                return ReadResult(head=Head(error=f"the lookup {error}; check the Git server"))
            return ReadResult(head=results[0].head, stack=reject_oversized(str(error)))
        if results and _is_answer(request, results[0]):
            return results[0]
        return ReadResult(head=Head(error="the process that reads repositories reported no result"))

    async def _run(self, job: Job, results: dict[int, ReadResult]) -> None:
        """Run a child, and store its latest result for each remote.

        Raises:
            GitFailed: The child failed or timed out.
            BudgetExceeded: It exceeded a limit that does not depend on timing.
        """
        is_read = job.request is not None
        remotes = job.remotes if job.request is None else (job.request.remote,)
        deadline_s = self._read_deadline_s if is_read else self._poll_deadline_s
        try:
            async with (
                _SLOTS.hold(remotes[0].owner),
                _start_child("read" if is_read else "poll", encode(job)) as child,
                asyncio.timeout(deadline_s),
            ):
                assert child.stdout is not None
                for _ in range(_READ_REPORTS_LIMIT if is_read else len(remotes)):
                    if (report := await self._receive(child.stdout, is_read=is_read)) is None:
                        _check_exit_code(await child.wait())
                        return
                    if report.index not in range(len(remotes)):
                        raise ValueError("unknown index")
                    results[report.index] = validate_result(remotes[report.index], report.result)
                    if is_read and report.result.stack is not None:
                        return
        except TimeoutError:
            raise GitFailed(
                f"reading the repository took longer than {deadline_s:g} s; check the Git server, "
                "and the load on the leader"
            ) from None
        except (msgspec.DecodeError, RecursionError, ValueError):
            raise GitFailed("the process that reads repositories sent an invalid result") from None

    async def _receive(self, output: asyncio.StreamReader, *, is_read: bool) -> Report | None:
        limit_bytes = RESULT_LIMIT_BYTES if is_read else HEAD_LIMIT_BYTES
        try:
            size_bytes = int.from_bytes(await output.readexactly(LENGTH_BYTES))
            if size_bytes > limit_bytes:
                raise BudgetExceeded(f"expands to more than {limit_bytes / 2**20:.2g} MiB")
            data = await output.readexactly(size_bytes)
        except asyncio.IncompleteReadError:
            return None
        # Decoding takes time and memory for each value, however short its encoding is.
        if has_more_values(data, VALUES_LIMIT):
            raise BudgetExceeded(f"expands to more than {VALUES_LIMIT} values")
        # Reading buffered data does not yield to other tasks.
        await asyncio.sleep(0)
        return self._decode(data)


class Slots:
    """Limits the number of children, so that a few users' slow servers cannot occupy them all."""

    def __init__(self) -> None:
        self._running = Counter[str]()
        self._waiting: list[tuple[str, asyncio.Event]] = []

    @contextlib.asynccontextmanager
    async def hold(self, user: str) -> AsyncIterator[None]:
        """Wait for a slot, and hold it for the duration of a block."""
        admitted = asyncio.Event()
        self._waiting.append((user, admitted))
        self._admit()
        try:
            await admitted.wait()
            yield
        finally:
            if admitted.is_set():
                self._running -= Counter((user,))
            else:
                self._waiting.remove((user, admitted))
            self._admit()

    def _admit(self) -> None:
        """Admit the users with the fewest children first, and otherwise in order of arrival."""
        while self._waiting:
            user, admitted = min(self._waiting, key=lambda waiter: self._running[waiter[0]])
            limit = CHILDREN_LIMIT - (RESERVED_CHILDREN if self._running[user] else 0)
            if self._running[user] >= CHILDREN_PER_USER or self._running.total() >= limit:
                return
            self._waiting.remove((user, admitted))
            self._running[user] += 1
            admitted.set()


# The limit protects the machine's memory, so it covers the API and the actors of all terms.
_SLOTS = Slots()


@contextlib.asynccontextmanager
async def _start_child(verb: str, job: bytes) -> AsyncIterator[asyncio.subprocess.Process]:
    """Start a child with its job, and kill it at the end of the block."""
    try:
        child = await asyncio.create_subprocess_exec(
            *(sys.executable, "-P", "-m", _READER, verb, str(os.getpid())),
            env=_build_environment(),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.DEVNULL,
        )
    except OSError as error:
        raise GitFailed(f"cannot start a process to read repositories: {error.strerror}") from None
    assert child.stdin is not None
    assert child.stdout is not None
    try:
        # uvloop raises this if the child has already exited, which its exit code explains.
        with contextlib.suppress(RuntimeError):
            child.stdin.write(job)
        child.stdin.close()
        yield child
    finally:
        if child.returncode is None:
            # `child.kill` could reap the process behind the back of asyncio.
            with contextlib.suppress(ProcessLookupError):
                os.kill(child.pid, signal.SIGKILL)
        # The pipe is closed only after it has been read to its end.
        await child.stdout.read()
        await child.wait()


def _build_environment() -> dict[str, str]:
    """Return the child's environment, which has none of the manager's values."""
    return {
        "PYTHONPATH": os.pathsep.join(filter(os.path.isabs, sys.path)),
        OPT_OUT: "1" if os.environ.get(OPT_OUT) == "1" else "",
        # Each thread's arena would count 64 MiB toward the memory limit.
        "MALLOC_ARENA_MAX": "1",
        # Without these, asyncssh would look up the user, and search for a compiler.
        "HOME": "/nonexistent",
        "LOGNAME": "skep",
        "PATH": "",
    }


def _find_error(remote: Remote) -> str:
    try:
        normalize_spec(remote.spec)
        validate_credentials(remote.spec.url, remote.credentials)
    except Rejected as error:
        return str(error)
    return ""


def _check_exit_code(code: int) -> None:
    if code in _EXCEEDED:
        raise BudgetExceeded(_EXCEEDED[code])
    if code == -signal.SIGKILL:
        raise GitFailed("the process that reads repositories was killed; check the leader's memory")
    if code != 0:
        raise GitFailed(f"the process that reads repositories failed with exit code {code}")


def _is_answer(request: ReadRequest, result: ReadResult) -> bool:
    if result.head.error or result.head.commit == request.known_commit:
        return result.stack is None
    stack = result.stack
    return stack is not None and (stack.spec is None or stack.spec.name == request.stack)
