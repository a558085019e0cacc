"""Opens the workspace and the retained copies of a job's volume.

Functions block, and raise OSError or Rejected on failure.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
from pathlib import Path

from skep.domain.messages.backups import BackupResult, RetainedFiles
from skep.errors import Rejected
from skep.runtime.beneath import open_beneath
from skep.worker.storage.adapters.directories import ENGINE_RETENTION
from skep.worker.storage.core.entering import path_below
from skep.worker.volumes.adapters.backups import mounts, retained
from skep.worker.volumes.adapters.backups.protocol import HelperRequest
from skep.worker.volumes.adapters.backups.retained import Entry, RetainedCopies
from skep.worker.volumes.adapters.backups.staging import Workspace
from skep.worker.volumes.core.jobs import (
    ListRetained,
    Location,
    SaveFiles,
    Stage,
)

MOUNT_TIMEOUT_S = 120.0


def find_retained(stack: contextlib.ExitStack, request: HelperRequest) -> dict[str, Entry]:
    """Return `Workspace.list_retained`, even if the engine no longer has the volume."""
    if request.location.source.device:
        return open_workspace(stack, request).list_retained()
    return RetainedCopies(stack, _list_outside(request)).list()


def list_retained(request: HelperRequest, action: ListRetained) -> BackupResult:
    """Report the retained copies that are on the disk."""
    copies = []
    with contextlib.ExitStack() as stack:
        for copy_id, entry in find_retained(stack, request).items():
            is_known = copy_id in action.measured_ids and retained.has_files(entry)
            size_bytes = None if is_known else retained.measure(entry)[0]
            copies.append(RetainedFiles(id=copy_id, size_bytes=size_bytes))
    return BackupResult(retained=tuple(copies))


def delete_retained(stack: contextlib.ExitStack, request: HelperRequest, copy_id: str) -> None:
    """Delete a retained copy, if it exists."""
    if request.location.source.device:
        open_workspace(stack, request).delete_retained(copy_id)
    else:
        RetainedCopies(stack, _list_outside(request)).delete(copy_id)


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
    if isinstance(request.job.action, SaveFiles | Stage):
        mounts.reject_nested_mounts(path)
    parent, name = (path, ".") if path in mounts.list_mounts() else (path.parent, path.name)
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
