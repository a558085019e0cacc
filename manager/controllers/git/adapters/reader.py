"""The child process that talks to Git servers and parses stack files.

It confines itself before it reads its job from stdin, and writes each report to stdout as soon as
it is known, so that a slow server cannot withhold the results of others.
"""

from __future__ import annotations

import contextlib
import os
import random
import sys
import threading
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING

from skep.domain.base import decoder, encode, replace
from skep.errors import BudgetExceeded, Rejected
from skep.manager.controllers.git.adapters.https import HttpsConnection, IdleConnections
from skep.manager.controllers.git.adapters.objects import FetchedCommit
from skep.manager.controllers.git.adapters.session import Connection, Session, Target
from skep.manager.controllers.git.core.reports import (
    CPU_LIMIT_S,
    EXIT_OUT_OF_MEMORY,
    LENGTH_BYTES,
    MEMORY_LIMIT_BYTES,
    GitFailed,
    Job,
    Report,
    Unreachable,
    reject_oversized,
)
from skep.manager.controllers.git.core.repositories import (
    CommitStack,
    Head,
    ReadRequest,
    ReadResult,
    Remote,
)
from skep.manager.controllers.git.core.urls import parse_url
from skep.runtime.confinement.interpreter import confine_interpreter
from skep.runtime.confinement.resources import limit_resources

if TYPE_CHECKING:
    from skep.manager.controllers.git.core.tree import Objects

    ReadStack = Callable[[Objects, bytes, ReadRequest], CommitStack]

# A user may be waiting for a read, while polls run in the background.
POLL_NICENESS, READ_NICENESS = 10, 5
# OpenSSH starts to drop connections at ten concurrent handshakes.
CONNECTIONS_PER_SERVER = 6
# The default of 8 MiB per thread would count toward the memory limit.
_STACK_BYTES = 512 * 1024
_OUTPUT_LOCK = threading.Lock()

_Lookup = list[tuple[int, Remote]]
"""Remotes that differ only in their references, with their indexes."""


def _report(index: int, result: ReadResult) -> None:
    data = encode(Report(index=index, result=result))
    with _OUTPUT_LOCK:
        sys.stdout.buffer.write(len(data).to_bytes(LENGTH_BYTES) + data)
        sys.stdout.buffer.flush()


@contextlib.contextmanager
def _create_connection(remote: Remote, idle: IdleConnections) -> Iterator[Connection]:
    connection: Connection
    if (url := parse_url(remote.spec.url)).scheme == "https":
        connection = HttpsConnection(url, remote, idle)
    else:
        # Importing asyncssh costs more than a poll over HTTPS.
        from skep.manager.controllers.git.adapters.ssh import SshConnection

        connection = SshConnection(url, remote)
    with contextlib.closing(connection):
        yield connection


def _to_head(target: Target, connection: Connection) -> Head:
    commit = target.commit.decode()
    return Head(commit=commit, reference=target.reference, host_key=connection.host_key)


def _describe(error: Exception) -> str:
    if isinstance(error, BudgetExceeded):
        return f"listing the repository's references {error}; enable version 2 of Git's protocol"
    if isinstance(error, GitFailed):
        return str(error)
    if isinstance(error, MemoryError):
        return f"reading the repository needs more than {MEMORY_LIMIT_BYTES >> 20} MiB of memory"
    # Its message may quote anything.
    return f"internal error while reading the repository ({type(error).__name__})"


# ----------------------------------------------------------------------------------------- poll


def poll(remotes: Sequence[Remote]) -> None:
    """Report the head of each remote, with one lookup per repository and threads per server."""
    servers = defaultdict[object, dict[object, _Lookup]](dict)
    for index, remote in enumerate(remotes):
        spec, url = remote.spec, parse_url(remote.spec.url)
        lookups = servers[url.scheme, url.server, spec.ca_certificate, remote.is_admin]
        lookups.setdefault((url, spec.host_key, remote.credentials), []).append((index, remote))
    threads = []
    for lookups in servers.values():
        # If a server is too slow for all lookups, different ones miss the deadline each time.
        queue = deque(random.sample(list(lookups.values()), len(lookups)))
        for _ in range(min(len(lookups), CONNECTIONS_PER_SERVER)):
            threads.append(threading.Thread(target=_poll_server, args=(queue,)))
            threads[-1].start()
    for thread in threads:
        thread.join()


def _poll_server(queue: deque[_Lookup]) -> None:
    idle: IdleConnections = {}
    outage: Unreachable | None = None
    # Other threads take from the same queue.
    with contextlib.suppress(IndexError):
        while lookup := queue.popleft():
            if outage is None:
                outage = _look_up(lookup, idle)
            else:
                _report_error(lookup, outage, "")
    for connection in idle.values():
        connection.close()


def _look_up(lookup: _Lookup, idle: IdleConnections) -> Unreachable | None:
    """Report the heads of one repository, and return the error if its server is unreachable."""
    first = lookup[0][1]
    with _create_connection(first, idle) as connection:
        try:
            references = {remote.spec.reference for _, remote in lookup}
            session = Session(connection, first.credentials, references)
        except Exception as error:
            _report_error(lookup, error, connection.host_key)
            return error if isinstance(error, Unreachable) else None
        for index, remote in lookup:
            try:
                target = session.resolve(remote.spec.reference)
                _report(index, ReadResult(head=_to_head(target, connection)))
            except GitFailed as error:
                _report_error([(index, remote)], error, connection.host_key)
        connection.release()
    return None


def _report_error(lookup: _Lookup, error: Exception, host_key: str) -> None:
    for index, _ in lookup:
        _report(index, ReadResult(head=Head(host_key=host_key, error=_describe(error))))


# ----------------------------------------------------------------------------------------- read


def read(request: ReadRequest, read_stack: ReadStack) -> None:
    """Report the head, and then its stack.

    A force push can remove the commit while it is being fetched. If a fetch fails and the reference
    has moved since, the new commit is read instead.
    """
    remote, failed_head, failure = request.remote, None, None
    for _ in range(2):
        with _create_connection(remote, {}) as connection:
            head = None
            try:
                session = Session(connection, remote.credentials, {remote.spec.reference})
                target = session.resolve(remote.spec.reference)
                if (head := _to_head(target, connection)) == failed_head:
                    break
                _report(0, ReadResult(head=head))
                if head.commit != request.known_commit:
                    _report(0, _read_commit(session, target, head, request, read_stack))
                return
            except (GitFailed, BudgetExceeded) as error:
                failed_head, failure = head, error
                if head is None:
                    break
    assert failure is not None
    _report_error([(0, remote)], failure, connection.host_key)


def _read_commit(
    session: Session, target: Target, head: Head, request: ReadRequest, read_stack: ReadStack
) -> ReadResult:
    """Return the result with the commit's stack. Raise GitFailed if reading may succeed later."""
    result = ReadResult(head=head)
    try:
        commit = FetchedCommit(session, target)
        result = replace(result, subject=commit.subject, committed_at_s=commit.committed_at_s)
        stack = read_stack(commit, commit.root, request)
        if commit.failure is not None:
            raise commit.failure
    except BudgetExceeded as error:
        stack = reject_oversized(str(error), can_filter=session.can_filter)
    except Rejected as error:
        stack = CommitStack(errors=(str(error),))
    return replace(result, stack=stack)


def main() -> int:
    """Run the job from stdin, and return the exit code. The arguments are a verb and a PID."""
    is_read, parent_pid = sys.argv[1] == "read", int(sys.argv[2])
    limit_resources(CPU_LIMIT_S, MEMORY_LIMIT_BYTES, READ_NICENESS if is_read else POLL_NICENESS)
    threading.stack_size(_STACK_BYTES)
    if is_read:
        # Once confined, Python cannot cache the modules that it compiles.
        from skep.manager.controllers.git.core.stack_files import read_stack
    try:
        confine_interpreter(parent_pid)
    except OSError as error:
        message = f"cannot confine the process that reads repositories: {error}"
        for index in range(len(decoder(Job)(sys.stdin.buffer.read()).remotes) or 1):
            _report(index, ReadResult(head=Head(error=message)))
        return 0
    job = decoder(Job)(sys.stdin.buffer.read())
    if job.request is None:
        poll(job.remotes)
        return 0
    try:
        read(job.request, read_stack)
    except MemoryError:
        return EXIT_OUT_OF_MEMORY
    except Exception as error:
        _report_error([(0, job.request.remote)], error, "")
    return 0


if __name__ == "__main__":
    # All output has been flushed, and finalizing the interpreter would only delay the result.
    os._exit(main())
