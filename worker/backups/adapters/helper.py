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
import subprocess
import sys
import threading
import time
from pathlib import Path

import msgspec

from skep.domain.messages.backups import BackupAction, BackupResult
from skep.errors import Rejected
from skep.restic.backend import SYSTEM_PATH
from skep.restic.errors import ResticError
from skep.runtime.beneath import open_beneath
from skep.worker.backups.adapters import files, mounts
from skep.worker.backups.adapters.protocol import HelperRequest, HelperResponse, Location
from skep.worker.backups.adapters.staging import Workspace
from skep.worker.engine.docker.adapters import trees
from skep.worker.storage.adapters.directories import delete
from skep.worker.storage.core.entering import path_below

# The time for cleaning up after the agent has canceled the job or died.
STOP_GRACE_S = 20.0
LOCK_TIMEOUT_S = 3 * STOP_GRACE_S
MOUNT_TIMEOUT_S = 120.0
# A file server can block a system call forever. Deleting a large tree also blocks for a long time.
BLOCKED_LIMIT_S = 3600.0
_LOCK_RETRY_S = 0.05


def main() -> None:
    """Serve the request on stdin."""
    request = msgspec.json.decode(sys.stdin.buffer.readline(), type=HelperRequest)
    os.environ["PATH"] = f"{request.search_path}:{SYSTEM_PATH}"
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
    os.write(1, msgspec.json.encode(response))
    os._exit(0)


def _run(stack: contextlib.ExitStack, request: HelperRequest) -> BackupResult:
    job, state = request.job, Path(request.location.state_directory)
    if os.geteuid() == 0:
        mounts.enter_namespace()
    signal.signal(signal.SIGINT, signal.default_int_handler)
    threading.Thread(target=_supervise, args=(threading.get_ident(),), daemon=True).start()
    _lock(stack, state)
    if os.geteuid() != 0 and job.repository is not None:
        # Here, the next job removes what a killed job leaves behind.
        delete(state / "tmp")
        (state / "tmp").mkdir()
        os.environ["TMPDIR"] = str(state / "tmp")
    workspace = _open_workspace(stack, request)
    if job.action in (BackupAction.SWAP, BackupAction.REVERT):
        # Finish moving the files, rather than leave the volume incomplete until the next job.
        signal.signal(signal.SIGINT, signal.SIG_IGN)
    match job.action:
        case BackupAction.SAVE_FILES:
            return asyncio.run(files.save(request, workspace))
        case BackupAction.STAGE:
            asyncio.run(files.stage(request, workspace))
        case BackupAction.SWAP:
            workspace.swap(job.operation_id)
            trees.record_restored(Path(request.location.source.device), job.mounted_paths)
        case BackupAction.COMMIT:
            kept_path = workspace.commit(job.operation_id, keep_previous=job.keep_previous)
            return BackupResult(kept_path=kept_path)
        case _:
            assert job.action is BackupAction.REVERT
            workspace.revert(job.operation_id)
            trees.record_restored(Path(request.location.source.device), ())
    return BackupResult()


def _supervise(thread_id: int) -> None:
    """Stop this process when stdin is closed, or when the given thread remains blocked."""
    clock, cpu_ns = time.pthread_getcpuclockid(thread_id), 0
    while not select.select((0,), (), (), BLOCKED_LIMIT_S)[0]:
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


def _open_workspace(stack: contextlib.ExitStack, request: HelperRequest) -> Workspace:
    location = request.location
    source = location.source
    if relative := path_below(location.shared_directory, source.device):
        root = Path(location.shared_directory).resolve()
        path = root / relative
    else:
        is_bind = source.type == "none" or {"bind", "rbind"} & set(source.options.split(","))
        path = Path(source.device if is_bind else _mount(location)).resolve()
        root = path.parent
    if location.is_external and request.job.action is BackupAction.STAGE and not path.exists():
        raise Rejected(f"{path} does not exist; mount its file system, or create the directory")
    if request.job.action in (BackupAction.SAVE_FILES, BackupAction.STAGE):
        mounts.reject_nested_mounts(path)
    parent, name = (path, ".") if path in mounts.list_mounts() else (path.parent, path.name)
    try:
        directory = stack.enter_context(open_beneath(root, str(parent.relative_to(root))))
    except FileNotFoundError:
        raise Rejected(f"{parent} does not exist; check that its file system is mounted") from None
    return Workspace(stack, directory, name)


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
