"""The process that runs one backup job on a volume's files (`python -m`).

The launcher starts it, because the agent's systemd unit allows neither mount namespaces nor every
kind of file. It reads a `HelperRequest`, writes a `HelperResponse`, and stops if stdin is closed.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import select
import signal
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec

from skep.domain.messages.backups import BackupResult, RetainedFiles
from skep.errors import Rejected
from skep.restic.errors import ResticError
from skep.runtime.beneath import open_beneath
from skep.runtime.confinement import kernel
from skep.worker.engine.docker.adapters import trees
from skep.worker.storage.adapters.directories import delete
from skep.worker.volumes.adapters.backups import (
    files,
    incoming,
    retained,
    workspaces,
)
from skep.worker.volumes.adapters.backups.protocol import (
    FRAME_HEADER,
    HelperRequest,
    HelperResponse,
    encode_frame,
)
from skep.worker.volumes.adapters.backups.staging import Workspace
from skep.worker.volumes.core import jobs

# The time for cleaning up after the agent has canceled the job or died.
STOP_GRACE_S = 20.0
LOCK_TIMEOUT_S = 3 * STOP_GRACE_S
# A file server can block a system call forever. Deleting a large tree also blocks for a long time.
BLOCKED_LIMIT_S = 3600.0
_LOCK_RETRY_S = 0.05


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
    workspace = workspaces.open_workspace(stack, request)
    data = Path(request.location.source.device)
    if isinstance(job.action, jobs.Swap | jobs.Revert):
        # Finish moving the files, rather than leave the volume incomplete until the next job.
        signal.signal(signal.SIGINT, signal.SIG_IGN)
    match action := job.action:
        case jobs.SaveFiles():
            return asyncio.run(files.save(job, request.location, action, workspace))
        case jobs.CheckSpace():
            return BackupResult(must_discard=incoming.must_discard(request, action, workspace))
        case jobs.Stage():
            incoming.stage(request, action, workspace, _read_archive())
        case jobs.Swap():
            workspace.swap(job.operation_id)
            trees.record_restored(data, action.mounted_paths, job.operation_id)
        case jobs.CheckLoad():
            incoming.check_load(action, workspace)
        case jobs.Commit():
            workspace.commit(job.operation_id, retain=action.retain)
            return _describe_retained(workspace, job.operation_id)
        case jobs.Revert():
            workspace.revert(job.operation_id, retain=action.retain)
            trees.record_reverted(data, job.operation_id)
            return _describe_retained(workspace, job.operation_id)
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
        size_bytes = retained.measure(entry)[0]
    return BackupResult(retained=(RetainedFiles(id=copy_id, size_bytes=size_bytes),))


def _access_retained(
    stack: contextlib.ExitStack, request: HelperRequest, action: jobs.RetainedAction
) -> BackupResult:
    if isinstance(action, jobs.ListRetained):
        return workspaces.list_retained(request, action)
    if isinstance(action, jobs.DeleteRetained):
        workspaces.delete_retained(stack, request, action.retained_id)
        return BackupResult()
    entry = workspaces.find_retained(stack, request).get(action.retained_id)
    if entry is None or not retained.has_files(entry):
        raise retained.describe_missing()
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


if __name__ == "__main__":
    main()
