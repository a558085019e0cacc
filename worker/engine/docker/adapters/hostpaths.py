"""Inspects and creates the sources of bind mounts.

A task that must wait for a path does not get this far; see `skep.worker.volumes.tracker`.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import threading
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import TypeVar

from skep.domain.base import replace
from skep.domain.hostpaths import can_be_directory
from skep.domain.messages.paths import PATHS_LIMIT, HostPathState, PathStatus
from skep.domain.messages.session import Assignment
from skep.domain.spec.service import RunSpec
from skep.domain.spec.storage import Mount, MountKind
from skep.domain.storage import normalize_path
from skep.errors import Rejected, Retryable
from skep.runtime.env import Env
from skep.runtime.fileidentity import read_identity
from skep.worker.engine.adapters.work import in_daemon_thread
from skep.worker.storage.core.copies import is_volatile

T = TypeVar("T")

# Half a second less than the leader waits, so that one hung path does not hide the rest.
PROBE_DEADLINE_S = 2.0
PREPARE_DEADLINE_S = 30.0
# A thread that is blocked on a hung mount cannot be canceled.
THREADS_LIMIT = 2 * PATHS_LIMIT
_DIRECTORY_MODE = 0o755


class HostPaths:
    """The host paths of this node."""

    def __init__(self, env: Env) -> None:
        self._env = env
        self._threads = threading.BoundedSemaphore(THREADS_LIMIT)
        self._probes: dict[str, asyncio.Future[PathStatus]] = {}

    async def probe(self, paths: Sequence[str]) -> tuple[PathStatus, ...]:
        """Return the status of each path within `PROBE_DEADLINE_S`, even if a mount hangs."""
        self._probes = {path: probe for path, probe in self._probes.items() if not probe.done()}
        for path in paths[:PATHS_LIMIT]:
            if path not in self._probes:
                self._probes[path] = self._in_thread(partial(self.inspect, path), PathStatus())
        probes = [self._probes[path] for path in paths[:PATHS_LIMIT]]
        with contextlib.suppress(TimeoutError):
            if probes:
                await self._env.clock.within(PROBE_DEADLINE_S, asyncio.wait(probes))
        return tuple(probe.result() if probe.done() else PathStatus() for probe in probes)

    async def prepare(self, assignment: Assignment, run: RunSpec) -> RunSpec:
        """Verify or create the paths that a deploy has checked, and return the spec to run.

        `run` is the task's spec with its templates expanded.

        Raises:
            Rejected: A path is missing and must not be created.
            Retryable: The file system failed or did not respond.
        """
        if not assignment.host_paths:
            return run
        may_create = {row.path: row.may_create for row in assignment.host_paths}
        mounts = []
        for written, mount in zip(assignment.spec.task.run.mounts, run.mounts, strict=True):
            is_allowed = may_create.get(normalize_path(written.source))
            if mount.kind is not MountKind.BIND or is_allowed is None:
                mounts.append(mount)
                continue
            work = self._in_thread(partial(self._prepare, mount, may_create=is_allowed), None)
            try:
                prepared = await self._env.clock.within(PREPARE_DEADLINE_S, work)
            except TimeoutError:
                prepared = None
            if prepared is None:
                raise Retryable(f"bind source {mount.source} is not accessible on this node")
            mounts.append(prepared)
        return replace(run, mounts=tuple(mounts))

    def inspect(self, path: str) -> PathStatus:
        """Return the status of a path. May block indefinitely, and raises OSError on failure."""
        try:
            with os.scandir(path) as entries:
                is_empty = next(entries, None) is None
        except FileNotFoundError:
            is_linked = _is_behind_broken_link(path)
            return PathStatus(state=HostPathState.VANISHED if is_linked else HostPathState.MISSING)
        except NotADirectoryError:
            if not os.path.exists(path):
                return PathStatus(state=HostPathState.MISSING)
            is_empty = False
        except PermissionError:
            # An unprivileged agent sees less than its engine.
            is_empty = False
        state = HostPathState.EMPTY if is_empty else HostPathState.CONTENT
        return PathStatus(state=state, identity=read_identity(path))

    def _prepare(self, mount: Mount, *, may_create: bool) -> Mount:
        path = normalize_path(mount.source)
        state = self.inspect(path).state
        if state is HostPathState.VANISHED:
            raise Rejected(f"bind source {path} is behind a broken symbolic link on this node")
        if state is HostPathState.MISSING:
            is_scratch = is_volatile(path) and not mount.is_read_only and can_be_directory(path)
            if not (may_create or is_scratch):
                raise Rejected(f"bind source {path} does not exist on this node")
            try:
                _create_directory(Path(path))
            except PermissionError:
                return replace(mount, creates_host_path=True)
            except OSError as error:
                raise Rejected(f"cannot create bind source {path}: {error.strerror}") from None
        # The engine would otherwise create the path whenever it starts the container.
        return replace(mount, creates_host_path=False)

    def _in_thread(self, work: Callable[[], T], fallback: T) -> asyncio.Future[T]:
        """Run `work`. The result is `fallback` on an OSError, or if too many threads hang."""

        def run() -> T:
            if not self._threads.acquire(blocking=False):
                return fallback
            try:
                return work()
            except (OSError, ValueError):
                return fallback
            finally:
                self._threads.release()

        return in_daemon_thread(run)


def _is_behind_broken_link(path: str) -> bool:
    return any(
        part.is_symlink() and not part.exists() for part in (Path(path), *Path(path).parents)
    )


def _create_directory(path: Path) -> None:
    """Create a directory and its parents with the engine's mode, regardless of the umask."""
    for directory in (*reversed(path.parents), path):
        if not directory.is_dir():
            directory.mkdir(_DIRECTORY_MODE, exist_ok=True)
            directory.chmod(_DIRECTORY_MODE)
