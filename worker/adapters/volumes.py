"""Works on volumes' files for the cluster's users: saves, restores, measures and deletes them."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import tarfile
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING

from skep.domain.messages.execution import (
    ExecOutput,
    ExecSpec,
    TerminalSize,
    VolumeAction,
    VolumeJob,
)
from skep.domain.messages.logs import LogStream
from skep.domain.rows.nodes import RemovedVolume
from skep.domain.spec.service import DOCKER, PROCESS
from skep.domain.spec.storage import LOCAL
from skep.domain.volumes import why_invalid_name
from skep.errors import Rejected, Retryable
from skep.runtime.env import Env
from skep.worker.core.archives import BACKUP_COMMENT, ArchiveChecker
from skep.worker.engine.adapters.generated import Generated, Outputs
from skep.worker.engine.adapters.work import Work
from skep.worker.engine.process.adapters.host import may_mount
from skep.worker.engine.process.adapters.programs import Program, Running, start
from skep.worker.engine.process.adapters.streams import Streams
from skep.worker.engine.protocol import Execution
from skep.worker.storage.adapters.storage import Storage
from skep.worker.storage.core.driver import MountSource, VolumeSpec
from skep.worker.storage.core.entering import enter_command, path_below

if TYPE_CHECKING:
    from skep.worker.engine.docker.adapters.engine import DockerEngine

log = logging.getLogger(__name__)

READ_BYTES = 256 * 1024
ERROR_BYTES = 2000
# tar's exit code when a file changed while it was read. The rest is whole.
CHANGED = 1

_TAR = "tar --numeric-owner --xattrs --acls"
# The restore script's exit code for a failure after it has started to replace files.
PARTLY_RESTORED = 75
# tar accepts input that stops between two entries, as it may when the agent dies. So the agent
# appends this entry to a complete archive, and the script replaces nothing without it.
_COMMIT = ".skep-restore-complete"
# The restore script's exit code if that entry is missing.
_NOT_COMMITTED = 76
# A backup ends with a second entry for its root; see `skep.worker.core.archives`.
_WITH_TRAILER = (
    f"--format=posix --pax-option=globexthdr.name=pax_global_header,comment={BACKUP_COMMENT} "
    ". --no-recursion ."
)
# Each runs in the volume's folder. A restore first unpacks everything beside the old files, so that
# a damaged archive changes nothing. The volume's tasks may put links in place of anything there, so
# it works in a folder that it has entered, and names the volume only by its full path. That
# folder's mode is one that no archive has: if it has it at the end, the archive says nothing of the
# volume itself, whose owner and mode then stay.
_SCRIPTS = {
    VolumeAction.BACKUP: f"exec {_TAR} --sparse --create --file=- {_WITH_TRAILER}",
    VolumeAction.RESTORE: f"""
set -e
fail() {{ echo "$1" >&2; exit 2; }}
volume=$(pwd -P)
new=.skep-restoring
exec 9<.
flock -w 10 -E 9 9 || [ $? != 9 ] || fail "an earlier restore is still running; try again later"
rm -rf "$new"
mkdir -m 1700 "$new"
cd -P "$new"
test "$(pwd -P)" = "$volume/$new"
trap 'if [ . -ef "$volume/$new" ]; then cd "$volume"; rm -rf "$new"; fi' EXIT
trap 'exit 2' PIPE
{_TAR} --extract --ignore-zeros --file=-
[ -f {_COMMIT} ] || exit {_NOT_COMMITTED}
rm -rf {_COMMIT} "$new"
sync -f .
[ . -ef "$volume/$new" ] || fail "$new was moved or removed; no files were replaced"
trap 'exit {PARTLY_RESTORED}' EXIT
find "$volume" -mindepth 1 -maxdepth 1 ! -samefile . -exec rm -rf {{}} +
find . -mindepth 1 -maxdepth 1 -exec mv -t "$volume" {{}} +
if [ "$(stat --format=%a .)" != 1700 ]; then
  chown --reference=. "$volume"
  chmod --reference=. "$volume"
fi
cd "$volume"
rmdir "$new"
sync -f .
trap - EXIT
""",
    VolumeAction.MEASURE: 'size=$(du --summarize --block-size=1 .) && echo "${size%%[!0-9]*}"',
}
# What has to be mounted first is, in a namespace that ends with the script.
_MOUNTING = 'set -e\nmount -i -t "$1" -o "$2" -- "$3" /mnt\ncd /mnt\n'
_ENTERING = 'set -e\ncd -- "$3"\n'
# Tasks, or a file server, may also put links in place of folders while tar works in them. So it
# sees nothing but the volume, the node's programs, and the user names that ACLs need. It can write
# only to the volume, and can't open devices anywhere. With a fourth argument, it can also read the
# directory that is open as descriptor 8, at /source.
CONFINING = """
mount -t tmpfs -o nodev,nosuid,mode=755 skep /mnt
mkdir /mnt/mnt /mnt/etc
for path in /usr /bin /sbin /lib /lib64; do
  if [ -L "$path" ]; then
    cp -P "$path" /mnt
  elif [ -d "$path" ]; then
    mkdir "/mnt$path"
    mount --bind "$path" "/mnt$path"
    mount -o remount,bind,ro,nodev "/mnt$path"
  fi
done
# These may hold configuration and keys.
for path in /mnt/usr/local /mnt/usr/lib/ssl; do
  if [ -d "$path" ] && [ ! -L "$path" ]; then mount -t tmpfs -o ro skep "$path"; fi
done
for path in /etc/passwd /etc/group /etc/ld.so.cache; do
  if [ -f "$path" ]; then cp "$path" /mnt/etc; fi
done
if [ -n "$4" ]; then
  mkdir /mnt/source
  mount --no-canonicalize --bind /proc/self/fd/8 /mnt/source
  mount -o remount,bind,ro,nodev,nosuid /mnt/source
  exec 8<&-
fi
mount -o remount,bind,ro /mnt
mount --no-canonicalize --bind . /mnt/mnt
mount -o remount,bind,nodev,nosuid /mnt/mnt
exec chroot /mnt sh -c "cd /mnt
$0"
"""


class VolumeWork:
    """See the module. `docker` is the node's Docker engine, which has volumes of its own. Files of
    any kind can only be restored by a program without restrictions, so `launcher` starts it."""

    def __init__(
        self, env: Env, storage: Storage, docker: DockerEngine | None, launcher: str
    ) -> None:
        self._env = env
        self._storage = storage
        self._docker = docker
        self._launcher = launcher
        self._work = Work(env, "volumes", 1)

    async def begin(self, job: VolumeJob) -> Execution:
        """Begin to work; see `skep.worker.requests.exec.WorkOnVolume`."""
        if why := why_invalid_name(job.name):
            raise Rejected(why)
        volume = VolumeSpec(name=job.name, options=job.driver_options)
        driver = self._storage.driver(job.driver, has_options=bool(job.driver_options))
        if job.action is VolumeAction.DELETE:
            if driver is None or job.driver in ("", LOCAL):
                raise Rejected(f"volume {job.name} is not shared, and its files stay on its nodes")
            await self._work.in_thread(driver.unmount, volume)
            return Generated(partial(_once, partial(self._work.in_thread, driver.remove, volume)))
        source = await self._source(job, volume)
        words: tuple[str, ...] = ("sh", "-c")
        entering, shared = _ENTERING, self._storage.places.shared
        if below := path_below(shared, source.device):
            entering = f"set -e\n{enter_command(shared, below)} || exit 2\n"
        script = f'{entering}exec sh -c "$0"'
        if may_mount():
            script = f"{entering if source.type == 'none' else _MOUNTING}{CONFINING}"
            words = ("unshare", "--mount", "--propagation", "private", "--", *words)
        elif source.type != "none":
            # Its device is not where its files are, and may be any directory of the node.
            raise Rejected(
                f"volume {job.name} must be mounted (type {source.type[:80]!r}), which this node's "
                "agent cannot do; use a node whose agent runs as root"
            )
        names = (source.type, source.options, source.device)
        program = Program(argv=(*words, script, _SCRIPTS[job.action], *names))
        starting = start_work(self._env, self._work, self._launcher, job, program)
        return await self._work.begin(f"volumes/{job.name}", starting)

    async def remove(self, removed: RemovedVolume) -> None:
        """Delete the files that this node alone has of a volume. Raises Retryable if that is not
        possible at present."""
        volume, own = VolumeSpec(name=removed.name), self._storage.driver(LOCAL)
        assert own is not None
        engine = removed.engine
        if not engine:
            is_own = await self._work.in_thread(os.path.isdir, own.mount(volume).device)
            engine = PROCESS if is_own else DOCKER
        # The other engine may have a volume of that name which isn't the cluster's.
        if engine == PROCESS:
            await self._work.in_thread(own.remove, volume)
        elif self._docker is None:
            raise Retryable("the agent has no Docker engine at present")
        elif removed.is_confined and await self._docker.is_admin_volume(removed.name):
            log.warning("volume=%s why=only admins may remove it: kept in the engine", removed.name)
        else:
            await self._docker.remove_volume(removed.name)

    async def _source(self, job: VolumeJob, volume: VolumeSpec) -> MountSource:
        """Where a volume's files are. Raises Rejected if this node has none."""
        driver = self._storage.driver(job.driver, has_options=bool(job.driver_options))
        if job.engine == PROCESS and driver is not None:
            await self._work.in_thread(driver.create, volume)
        if self._docker is not None and (driver is None or job.driver in ("", LOCAL)):
            if job.engine == DOCKER:
                await self._docker.create_volume(job.name)
            folder = await self._docker.volume_folder(job.name, is_confined=job.is_confined)
            if folder and not job.driver_options:
                return MountSource(folder)
        if driver is None:
            raise Rejected(f"this node has no storage driver '{job.driver}'")
        source = await self._work.in_thread(driver.mount, volume)
        if source.type == "none" and not await self._work.in_thread(os.path.isdir, source.device):
            raise Rejected(f"volume {job.name} has no files on this node yet")
        return source


async def start_work(
    env: Env, work: Work, launcher: str, job: VolumeJob, program: Program
) -> FileWork:
    """Start the program of a job through `launcher`. Raises OSError."""
    streams = Streams()
    try:
        await streams.open(ExecSpec(argv=program.argv, has_input=True))
        running = await work.in_thread(start, launcher, program, streams.theirs)
    except BaseException:
        streams.close()
        raise
    finally:
        streams.close_theirs()
    return FileWork(env, running, streams, job)


async def _once(work: Callable[[], Awaitable[None]], given: AsyncIterator[bytes]) -> Outputs:
    await work()
    yield ExecOutput(exit_code=0)


class FileWork:
    """A program that works on files; see `skep.worker.engine.protocol.Execution`. All of its output
    is read, however slow the reader is."""

    def __init__(self, env: Env, running: Running, streams: Streams, job: VolumeJob) -> None:
        self._running = running
        self._streams = streams
        self._job = job
        self._exit = 0
        self._archive = ArchiveChecker()
        self._is_committed = False
        self._ended = asyncio.Event()
        asyncio.get_running_loop().add_reader(running.pidfd, self._end)
        self._errors = env.spawn(f"volume/{running.pid}/errors", self._read_errors())

    def _end(self) -> None:
        asyncio.get_running_loop().remove_reader(self._running.pidfd)
        self._exit = self._running.reap()
        self._ended.set()

    async def send(self, data: bytes) -> None:
        assert self._streams.stdin is not None
        self._streams.stdin.write(data)
        if not self._is_committed:
            self._archive.feed(data)
        with contextlib.suppress(OSError):  # It has ended, and says why.
            await self._streams.stdin.drain()

    async def end_input(self) -> None:
        assert self._streams.stdin is not None
        if self._job.action is VolumeAction.RESTORE and not self._archive.why_incomplete():
            self._is_committed = True
            entry = tarfile.TarInfo(_COMMIT)
            entry.mtime = 1  # tar warns about 0.
            await self.send(entry.tobuf())
        self._streams.stdin.close()

    async def resize(self, size: TerminalSize) -> None:
        """No effect: there is no terminal."""

    async def receive(self) -> ExecOutput:
        if data := await self._streams.outputs[LogStream.STDOUT].read(READ_BYTES):
            return ExecOutput(data=data)
        errors = await asyncio.shield(self._errors)
        await self._ended.wait()
        code = self._exit
        if code == 0 or (code == CHANGED and self._job.action is VolumeAction.BACKUP):
            return ExecOutput(exit_code=code)
        # The last line of tar only says that there were others.
        why = errors.strip().splitlines()[:1] or [f"exit code {code}"]
        if code == _NOT_COMMITTED:
            problem = self._archive.why_incomplete() or "the archive is truncated"
            why = [f"{problem}; no files were replaced"]
        is_partial = self._is_committed and (code == PARTLY_RESTORED or code < 0)
        return ExecOutput(problem=f"volume {self._job.name}: {why[0]}", is_partial=is_partial)

    async def close(self) -> None:
        # A restore ends with its input: it cleans up, or finishes replacing the files.
        if not self._ended.is_set() and self._job.action is not VolumeAction.RESTORE:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(self._running.pid, signal.SIGKILL)
        self._streams.close()
        await self._ended.wait()
        self._errors.cancel()
        await asyncio.wait((self._errors,))

    async def _read_errors(self) -> str:
        kept = b""
        while data := await self._streams.outputs[LogStream.STDERR].read(READ_BYTES):
            kept = (kept + data)[-ERROR_BYTES:]
        return kept.decode(errors="replace")
