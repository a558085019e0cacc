"""The process that runs one backup job on a volume's files (`python -m`).

The launcher starts it, because the agent's systemd unit allows neither mount namespaces nor every
kind of file. It reads a `HelperRequest`, writes a `HelperResponse`, and stops if stdin is closed.
Each is one line of JSON. An archive follows the request or precedes the response, in frames that
end with an empty frame. Functions block, and raise OSError or Rejected on failure.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import select
import signal
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

import msgspec

from skep.domain.base import replace
from skep.domain.messages.backups import BackupResult, RetainedFiles
from skep.errors import Rejected
from skep.restic.errors import Failure, ResticError
from skep.runtime.beneath import open_beneath
from skep.runtime.confinement import kernel
from skep.runtime.space import NoSpace, SpaceGuard
from skep.worker.engine.docker.adapters import trees
from skep.worker.storage.adapters.directories import ENGINE_RETENTION, delete
from skep.worker.storage.core.entering import path_below
from skep.worker.volumes.adapters.backups import files, staging
from skep.worker.volumes.adapters.backups.staging import KEPT, Entry, RetainedCopies, Workspace
from skep.worker.volumes.core import jobs
from skep.worker.volumes.core.jobs import Job, Location, Stage

# The time for cleaning up after the agent has canceled the job or died.
STOP_GRACE_S = 20.0
LOCK_TIMEOUT_S = 3 * STOP_GRACE_S
# A file server can block a system call forever. Deleting a large tree also blocks for a long time.
BLOCKED_LIMIT_S = 3600.0
_LOCK_RETRY_S = 0.05

_ARCHIVE = "archive"

FRAME_HEADER = struct.Struct("!I")
"""The length of the data that follows."""

MOUNT_TIMEOUT_S = 120.0


def encode_frame(data: bytes) -> bytes:
    """Return a part of an archive as a frame."""
    return FRAME_HEADER.pack(len(data)) + data


@dataclass(frozen=True, kw_only=True)
class HelperRequest:
    """A job that operates on a volume's files."""

    job: Job
    location: Location
    environment: dict[str, str]
    """The agent's settings for tools, such as PATH, which the launcher does not pass on."""


@dataclass(frozen=True, kw_only=True)
class HelperResponse:
    """Either a result or a problem. `failure` is set if the problem is a `ResticError`."""

    result: BackupResult | None = None
    problem: str = ""
    failure: Failure | None = None


def main() -> None:
    """Serve the request on stdin."""
    request = msgspec.json.decode(sys.stdin.buffer.readline(), type=HelperRequest)
    os.environ.update(request.environment)
    try:
        with contextlib.ExitStack() as stack:
            response = HelperResponse(result=_run(stack, request))
    except ResticError as error:
        response = HelperResponse(problem=error.detail, failure=error.failure)
    except Rejected as error:
        response = HelperResponse(problem=str(error))
    except OSError as error:
        # Its path starts with a descriptor number, which means nothing to users.
        name = os.path.basename(str(error.filename or "")).strip(".")
        reason = error.strerror or str(error)
        response = HelperResponse(problem=f"{name!r}: {reason}" if name else reason)
    if isinstance(request.job.action, jobs.ExportRetained):
        _write(encode_frame(b""))
    _write(msgspec.json.encode(response))
    os._exit(0)


def _run(stack: contextlib.ExitStack, request: HelperRequest) -> BackupResult:
    job, state = request.job, Path(request.location.state_directory)
    if os.geteuid() == 0:
        # This must precede the first thread.
        kernel.unshare(kernel.NEW_MOUNTS)
        kernel.mount("none", "/", kernel.SLAVE_RECURSIVE)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    threading.Thread(target=_supervise, args=(threading.get_ident(),), daemon=True).start()
    if isinstance(job.action, jobs.RetainedAction):
        return _access_retained(stack, request, job.action)
    _lock(stack, state)
    if job.repository is not None:
        _use_temporary_directory(state / "tmp")
    workspace = open_workspace(stack, request)
    data = Path(request.location.source.device)
    if isinstance(job.action, jobs.Swap | jobs.Revert):
        # Finish moving the files, rather than leave the volume incomplete until the next job.
        signal.signal(signal.SIGINT, signal.SIG_IGN)
    match action := job.action:
        case jobs.SaveFiles():
            return asyncio.run(files.save(job, request.location, action, workspace))
        case jobs.CheckSpace():
            return BackupResult(must_discard=must_discard(request, action, workspace))
        case jobs.Stage():
            stage(request, action, workspace, _read_archive())
        case jobs.Swap():
            workspace.swap(job.operation_id)
            trees.record_restored(data, action.mounted_paths, job.operation_id)
        case jobs.CheckLoad():
            _check_load(action, workspace)
        case jobs.Commit():
            workspace.commit(job.operation_id, retain=action.retain)
            return _describe_retained(workspace, job.operation_id)
        case jobs.Revert():
            workspace.revert(job.operation_id, retain=action.retain)
            trees.record_reverted(data, job.operation_id)
            result = _describe_retained(workspace, job.operation_id)
            return replace(result, has_previous_files=workspace.is_uncleared())
        case _:
            raise AssertionError(action)
    return BackupResult()


def _use_temporary_directory(directory: Path) -> None:
    if os.geteuid() == 0:
        # Backups must also work when the disk is full.
        directory.mkdir(exist_ok=True)
        kernel.mount("skep", str(directory), kernel.INERT, "tmpfs", "mode=700")
    else:
        # The next job removes what a killed job leaves behind.
        delete(directory)
        directory.mkdir()
    os.environ["TMPDIR"] = str(directory)


def _describe_retained(workspace: Workspace, copy_id: str) -> BackupResult:
    if (entry := workspace.list_retained().get(copy_id)) is None:
        return BackupResult()
    size_bytes = None
    with contextlib.suppress(OSError):
        size_bytes = staging.measure(entry)[0]
    return BackupResult(retained=(RetainedFiles(id=copy_id, size_bytes=size_bytes),))


def _access_retained(
    stack: contextlib.ExitStack, request: HelperRequest, action: jobs.RetainedAction
) -> BackupResult:
    if isinstance(action, jobs.ListRetained):
        return list_retained(request, action)
    if isinstance(action, jobs.DeleteRetained):
        if request.location.source.device:
            open_workspace(stack, request).delete_retained(action.retained_id)
        else:
            RetainedCopies(stack, _list_outside(request)).delete(action.retained_id)
        return BackupResult()
    entry = _find_retained(stack, request).get(action.retained_id)
    if entry is None or not staging.has_files(entry):
        raise staging.describe_missing()
    directory = stack.enter_context(open_beneath(*entry))
    files.create_archive(directory, lambda chunk: _write(encode_frame(chunk)))
    return BackupResult()


def _read_archive() -> Iterator[bytes]:
    def read(size: int) -> bytes:
        if len(data := sys.stdin.buffer.read(size)) < size:
            raise Rejected("the upload was interrupted")
        return data

    while size := FRAME_HEADER.unpack(read(FRAME_HEADER.size))[0]:
        yield read(size)


def _write(data: bytes) -> None:
    sys.stdout.buffer.write(data)
    sys.stdout.buffer.flush()


def _supervise(thread_id: int) -> None:
    """Stop this process when stdin is closed, or when the given thread remains blocked."""
    clock, cpu_ns = time.pthread_getcpuclockid(thread_id), 0
    # Input does not count, because it may be an archive.
    hangup = select.poll()
    hangup.register(0, select.POLLHUP)
    while not hangup.poll(BLOCKED_LIMIT_S * 1000):
        previous_ns, cpu_ns = cpu_ns, time.clock_gettime_ns(clock)
        if cpu_ns == previous_ns:
            response = HelperResponse(problem="its file system is not responding")
            os.write(1, msgspec.json.encode(response))
            os.killpg(0, signal.SIGKILL)
    os.kill(os.getpid(), signal.SIGINT)
    time.sleep(STOP_GRACE_S)
    os.killpg(0, signal.SIGKILL)


def _lock(stack: contextlib.ExitStack, state: Path) -> None:
    """Wait for the volume's previous helper to exit."""
    state.mkdir(0o700, parents=True, exist_ok=True)
    fd = os.open(state, os.O_RDONLY)
    stack.callback(os.close, fd)
    for _ in range(int(LOCK_TIMEOUT_S / _LOCK_RETRY_S)):
        with contextlib.suppress(BlockingIOError):
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return
        time.sleep(_LOCK_RETRY_S)
    raise Rejected("an earlier job has not stopped; check whether its file system is responding")


def must_discard(request: HelperRequest, action: Stage, workspace: Workspace) -> bool:
    """Return whether the previous files must be deleted first. Raises NoSpace if that is futile."""
    _check_volume(action, workspace)
    if not (action.snapshot_id or action.size_bytes):
        return False
    source = action.snapshot_id or ("" if action.is_dump else _ARCHIVE)
    if not (directory := workspace.start_staging(request.job.operation_id, source)):
        return False
    _, need = _inspect(request, action, directory)
    guard = SpaceGuard(directory)
    if _fits_only_alone(guard, workspace, *need):
        return True
    with _suggesting("it would not fit even without the current data, so free some space"):
        guard.check(*need)
    return False


def stage(
    request: HelperRequest, action: Stage, workspace: Workspace, archive: Iterable[bytes]
) -> None:
    """Stage the job's data. Raises ResticError, Rejected or OSError on failure."""
    job = request.job
    _check_volume(action, workspace)
    source = _ARCHIVE if isinstance(action, jobs.StageArchive) else action.snapshot_id
    source = KEPT + action.retained_id if action.retained_id else source
    if not (directory := workspace.start_staging(job.operation_id, source)):
        return
    # A canceled upload both fails the read and causes one interrupt, which may cut a revert short.
    with _reverting(workspace, job, KeyboardInterrupt), _reverting(workspace, job, BaseException):
        if action.snapshot_id or action.is_dump or source == _ARCHIVE:
            _extract(request, action, workspace, directory, archive)
        workspace.finish_staging(job.operation_id, source)


@contextlib.contextmanager
def _reverting(workspace: Workspace, job: Job, error: type[BaseException]) -> Iterator[None]:
    try:
        yield
    except error:
        with contextlib.suppress(OSError):
            workspace.revert(job.operation_id)
        raise


def _check_load(action: jobs.CheckLoad, workspace: Workspace) -> None:
    """Raise Rejected if loading a dump has left the mount that it stands for without data."""
    (path,) = action.emptied_paths
    # The files of a rootless container may belong to other users.
    with contextlib.suppress(PermissionError):
        with contextlib.suppress(FileNotFoundError):
            if files.has_data(workspace.open_volume(), path, action.mounted_paths):
                return
        raise Rejected(
            f"the restore command wrote no data to {repr(path) if path else 'it'}; mount a named "
            "volume where the service stores the dumped data, and select it with x-backup.volumes"
        )


def _check_volume(action: Stage, workspace: Workspace) -> None:
    if workspace.is_in_volume and action.is_dump and not action.snapshot_id:
        raise Rejected(
            "it is a mount point, so its files cannot be set aside while a dump is loaded; restore "
            "into a new volume instead"
        )
    if action.requires_empty and workspace.has_files():
        raise Rejected("it already has files, which may be newer than the backup")


def _inspect(
    request: HelperRequest, action: Stage, directory: str
) -> tuple[files.Snapshot | None, tuple[int, int]]:
    """Return the snapshot to stage, if any, and the bytes and inodes that it is known to need."""
    if not action.snapshot_id:
        return None, (action.size_bytes, 0)
    snapshot = asyncio.run(files.inspect(request.job, action, directory))
    return snapshot, (snapshot.size_bytes, snapshot.inodes)


def _fits_only_alone(guard: SpaceGuard, workspace: Workspace, size_bytes: int, inodes: int) -> bool:
    """Return whether data of a known size fits if, and only if, the volume is emptied first."""
    if not (size_bytes or inodes) or guard.fits(size_bytes, inodes):
        return False
    freed_bytes, freed_inodes = workspace.measure()
    return guard.fits(size_bytes - freed_bytes, inodes - freed_inodes)


def _extract(
    request: HelperRequest,
    action: Stage,
    workspace: Workspace,
    directory: str,
    archive: Iterable[bytes],
) -> None:
    guard, remedy = SpaceGuard(directory), "free some space"
    snapshot, need = _inspect(request, action, directory)
    # The free space may have changed since `must_discard`.
    if action.can_discard and _fits_only_alone(guard, workspace, *need):
        if action.discard_previous:
            if isinstance(action, jobs.StageArchive):
                archive = files.require_archive(archive)
            workspace.clear()
        else:
            remedy += (
                ", or pass --no-retain to delete the volume's current data first, which cannot be "
                "undone if the restore fails"
            )
    elif action.requires_empty and not request.job.volume.driver:
        remedy += ", or select another node with --node"
    with _suggesting(remedy):
        guard.check(*need)
        if snapshot is not None:
            with guard.reserve(Path(request.location.reservations_directory), *need):
                asyncio.run(files.extract(action, snapshot, guard))
        elif isinstance(action, jobs.StageArchive) and not files.extract_archive(
            archive, directory, guard
        ):
            workspace.copy_attributes(directory, "data")


@contextlib.contextmanager
def _suggesting(advice: str) -> Iterator[None]:
    try:
        yield
    except NoSpace as error:
        raise NoSpace(f"{error}; {advice}") from None


def _find_retained(stack: contextlib.ExitStack, request: HelperRequest) -> dict[str, Entry]:
    """Return `Workspace.list_retained`, even if the engine no longer has the volume."""
    if request.location.source.device:
        return open_workspace(stack, request).list_retained()
    return RetainedCopies(stack, _list_outside(request)).list()


def list_retained(request: HelperRequest, action: jobs.ListRetained) -> BackupResult:
    """Report the retained copies that are on the disk."""
    copies = []
    with contextlib.ExitStack() as stack:
        for copy_id, entry in _find_retained(stack, request).items():
            is_known = copy_id in action.measured_ids and staging.has_files(entry)
            size_bytes = None if is_known else staging.measure(entry)[0]
            copies.append(RetainedFiles(id=copy_id, size_bytes=size_bytes))
    return BackupResult(retained=tuple(copies))


def _list_outside(request: HelperRequest) -> list[Entry]:
    root = request.location.engine_root
    return [(root, f"{ENGINE_RETENTION}/{request.job.volume.name}")] if root else []


def open_workspace(stack: contextlib.ExitStack, request: HelperRequest) -> Workspace:
    """Return the volume's workspace. Only the helper may open a volume that `needs_mount`."""
    location = request.location
    source = location.source
    if relative := path_below(location.shared_directory, source.device):
        root = Path(location.shared_directory).resolve()
        path = root / relative
    else:
        path = Path(_mount(location) if location.needs_mount else source.device).resolve()
        root = path.parent
    if location.is_external and isinstance(request.job.action, Stage) and not path.exists():
        raise Rejected(f"{path} does not exist; mount its file system, or create the directory")
    if isinstance(request.job.action, jobs.SaveFiles | Stage):
        staging.reject_nested_mounts(path)
    parent, name = (path, ".") if path in staging.list_mounts() else (path.parent, path.name)
    try:
        directory = stack.enter_context(open_beneath(root, str(parent.relative_to(root))))
    except FileNotFoundError:
        raise Rejected(f"{parent} does not exist; check that its file system is mounted") from None
    return Workspace(stack, directory, name, _list_outside(request))


def _mount(location: Location) -> str:
    """Mount the volume in this process's namespace, and return the mount point."""
    source, target = location.source, f"{location.state_directory}/volume"
    if source.type in ("tmpfs", "ramfs"):
        raise Rejected(f"its type is {source.type}, so it has no persistent files")
    if os.geteuid() != 0:
        raise Rejected(
            f"it must be mounted (type {source.type[:80]!r}), which this node's agent cannot do; "
            "use a node whose agent runs as root"
        )
    os.makedirs(target, exist_ok=True)
    command = ("mount", "-i", "-t", source.type, "-o", source.options, "--", source.device, target)
    try:
        result = subprocess.run(command, capture_output=True, timeout=MOUNT_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        raise Rejected(f"mounting it timed out after {MOUNT_TIMEOUT_S:g} s") from None
    if result.returncode != 0:
        reason = result.stderr.decode(errors="replace").partition("\n")[0]
        raise Rejected(f"cannot mount it: {reason.removeprefix(f'mount: {target}: ')}")
    return target


if __name__ == "__main__":
    main()
