"""Extracts and creates tar archives in the helper process, with tar confined to one directory."""

from __future__ import annotations

import contextlib
import os
import stat
import subprocess
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import IO

from skep.errors import Rejected
from skep.runtime.confinement.grant import Grant, confine
from skep.runtime.space import SpaceGuard
from skep.worker.core.archives import (
    CREATE_COMMAND,
    CREATE_GRANT,
    EXTRACT_COMMAND,
    EXTRACT_GRANT,
    ArchiveChecker,
)

READ_BYTES = 256 * 1024
ERROR_BYTES = 2000
# Each 512 bytes of an archive can create a file, so the guard is consulted often.
_STEP_BYTES = 16 * 1024
# No archive uses this mode, so it shows whether the archive has an entry for its root.
_UNSET_MODE = 0o1700


def extract(chunks: Iterable[bytes], parent: str, guard: SpaceGuard) -> bool:
    """Extract an archive into a new directory "data" in the open directory `parent`.

    Returns:
        Whether the archive has set the attributes of that directory.

    Raises:
        Rejected: The archive is invalid or incomplete.
        OSError: The disk has failed, or its reserve was reached.
    """
    os.mkdir(directory := f"{parent}/data")
    checker, fd = ArchiveChecker(), os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    with contextlib.ExitStack() as stack:
        stack.callback(os.close, fd)
        os.fchmod(fd, _UNSET_MODE)
        with _run(EXTRACT_COMMAND, EXTRACT_GRANT, f"/proc/self/fd/{fd}") as tar:
            assert tar.stdin is not None
            # If tar exits early, it reports the reason.
            with contextlib.suppress(BrokenPipeError), tar.stdin:
                for chunk in chunks:
                    checker.feed(chunk)
                    for start in range(0, len(chunk), _STEP_BYTES):
                        guard.check()
                        tar.stdin.write(chunk[start : start + _STEP_BYTES])
        if problem := checker.why_incomplete():
            raise Rejected(problem)
        return stat.S_IMODE(os.fstat(fd).st_mode) != _UNSET_MODE


def create(directory: str, write: Callable[[bytes], object]) -> None:
    """Pass an archive of an open directory to `write`. Raises Rejected or OSError on failure."""
    with _run(CREATE_COMMAND, CREATE_GRANT, directory) as tar:
        assert tar.stdout is not None
        while chunk := tar.stdout.read(READ_BYTES):
            write(chunk)


@contextlib.contextmanager
def _run(command: str, grant: Grant, directory: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run tar in a directory, and wait for it on exit. Raises Rejected if it fails."""
    argv, pipe = confine(grant, "sh", "-c", f"exec {command}"), subprocess.PIPE
    with subprocess.Popen(argv, cwd=directory, env={}, stdin=pipe, stdout=pipe, stderr=pipe) as tar:
        assert tar.stderr is not None
        with ThreadPoolExecutor(1) as thread:
            errors = thread.submit(_read_first_line, tar.stderr)
            try:
                yield tar
            except BaseException:
                tar.kill()
                raise
    if tar.returncode:
        raise Rejected(errors.result() or f"tar exited with code {tar.returncode}")


def _read_first_line(stream: IO[bytes]) -> str:
    """Read a stream to its end. tar's later lines mostly refer to its first error."""
    line = stream.readline(ERROR_BYTES)
    while stream.read(READ_BYTES):
        pass
    return line.decode(errors="replace").strip()
