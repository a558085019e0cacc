"""Makes GlusterFS open the files of tasks on a replica that has come back.

A file that is opened while a replica is away stays closed on that replica until its descriptor is
next used for I/O. Locking does not count (`afr_fix_open` in GlusterFS 10.3). If another replica
then fails, the file's locks have no quorum, and fail with EBADFD. A task that has failed over has
only such files, and SQLite never recovers from a failed unlock.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import re
import stat
import sys
from functools import partial
from pathlib import Path

from skep.domain.filesystems import KernelMount
from skep.runtime.beneath import open_beneath
from skep.runtime.confinement import kernel
from skep.runtime.diskwork import open_fd
from skep.runtime.env import Env
from skep.worker.engine.adapters.work import in_daemon_thread
from skep.worker.engine.process.adapters.programs import Program, start
from skep.worker.storage.adapters.directories import read_mounts
from skep.worker.storage.core.gluster import VOLUME

log = logging.getLogger(__name__)

# Shorter than the 3 s that the client waits before it reconnects, so that no absence is missed.
PERIOD_S = 2.0
# A new file can be opened on the replica only once it has been copied there. The attempts are
# therefore repeated, at growing intervals, for as long as that may take.
BACKOFF, HEAL_S = 1.2, 3600.0
_STATE_LIMIT_BYTES = 8192
_CONNECTED = re.compile(rb"^child_up\[(\d+)\] = 1$", re.MULTILINE)
_MOUNT_ID = re.compile(rb"^mnt_id:\s*(\d+)$", re.MULTILINE)


async def keep_files_open(env: Env, mount: Path, launcher: str) -> None:
    """Reopen the files below the GlusterFS mount after a replica connects, until canceled.

    `launcher` is the socket of skep-launcher, or "" if the agent starts processes itself.
    """
    known: frozenset[bytes] = frozenset()
    connected_at = due_at = math.inf
    while True:
        await env.clock.sleep(env.until_tick(PERIOD_S))
        # There is no state without a mount, or with a single replica.
        with contextlib.suppress(OSError):
            before, known = known, await in_daemon_thread(partial(_list_connected, mount))
            if known - before:
                log.info("storage=reopening replicas=%d", len(known))
                connected_at = due_at = env.now()
            if env.now() >= due_at:
                await in_daemon_thread(partial(_run_helper, mount, launcher))
                elapsed_s = env.now() - connected_at
                due_at = connected_at + BACKOFF * elapsed_s if elapsed_s < HEAL_S else math.inf


def _list_connected(mount: Path) -> frozenset[bytes]:
    """Return the indexes of the replicas that the client is connected to. Raises OSError."""
    # The client is not trusted, so its links are not followed.
    with open_beneath(mount, ".meta/graphs") as graphs:
        graph = Path(os.readlink(f"{graphs}/active")).name
    with (
        open_beneath(mount, f".meta/graphs/{graph}/{VOLUME}-replicate-0") as directory,
        open_fd(f"{directory}/private", os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK) as fd,
    ):
        return frozenset(_CONNECTED.findall(os.read(fd, _STATE_LIMIT_BYTES)))


def _run_helper(mount: Path, launcher: str) -> None:
    """Run `_reopen` in a separate process, because the agent's unit denies pidfd_getfd."""
    program = Program(argv=(sys.executable, "-P", "-m", __name__, str(mount)))
    try:
        with open_fd(os.devnull, os.O_RDWR) as null:
            if code := start(launcher, program, (null, null, null)).reap():
                log.warning("storage=not reopened why=exit code %d", code)
    except OSError as error:
        log.warning("storage=not reopened why=%s", error)


def _reopen(mount: Path) -> None:
    """Use every descriptor that a process has for a file of the mount."""
    devices = {item.device for item in read_mounts() if item.point == str(mount)}
    for pid in map(int, filter(str.isdecimal, os.listdir("/proc"))):
        with contextlib.suppress(OSError):
            mounts = read_mounts(Path(f"/proc/{pid}/mountinfo"))
            by_id = {item.id: item for item in mounts if item.device in devices}
            for fd in map(int, os.listdir(f"/proc/{pid}/fdinfo")) if by_id else ():
                with contextlib.suppress(OSError, ValueError):
                    if source := by_id.get(_read_mount_id(pid, fd)):
                        _use(mount, source, pid, fd)


def _read_mount_id(pid: int, fd: int) -> str:
    """Return the ID of a descriptor's mount, without contacting any file server."""
    match = _MOUNT_ID.search(Path(f"/proc/{pid}/fdinfo/{fd}").read_bytes())
    return match[1].decode() if match else ""


def _use(mount: Path, source: KernelMount, pid: int, fd: int) -> None:
    """Make the client use a descriptor, without an effect on its offset or its locks.

    `source` is the mount through which the process has opened the file.
    """
    relative = Path(os.readlink(f"/proc/{pid}/fd/{fd}")).relative_to(source.point)
    path = Path(source.root.lstrip("/"), relative)
    with open_beneath(mount, str(path.parent)) as directory:
        # This uses one of the file's descriptors, which must do for those that cannot be read. It
        # also fails while a cached write is failing, which the closing of a copy would discard.
        if not stat.S_ISREG(os.lstat(f"{directory}/{path.name}").st_mode):
            return
    copy = kernel.copy_descriptor(pid, fd)
    try:
        # The process may have reused the number.
        if _read_mount_id(os.getpid(), copy) == source.id and stat.S_ISREG(os.fstat(copy).st_mode):
            os.pread(copy, 1, 0)
    finally:
        os.close(copy)


if __name__ == "__main__":
    _reopen(Path(sys.argv[1]))
