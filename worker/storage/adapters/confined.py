"""Runs GlusterFS's programs in sandboxes.

GlusterFS trusts its peers with any path of the machine, and its clients load whatever a server
describes. So its daemon, its command and its client each see only these parts of the node's storage
directory, and a key that is not the node's:

    brick/        the node's copy                     daemon
    glusterd/     the daemon's state                  daemon; the command reads it
    run/          its sockets                         daemon, command
    logs/                                             daemon, command
    client-logs/                                      client
    keys/         see `keys`                          all read it

Other nodes control what is in the writable ones: follow no link there, and execute nothing."""

from __future__ import annotations

import contextlib
import ctypes
import json
import math
import os
import select
import shlex
import shutil
import signal
import stat
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Protocol

from skep.domain.address import GLUSTER_BRICK_PORTS
from skep.domain.rows.objects import TASK_UIDS
from skep.errors import Retryable
from skep.runtime.beneath import walk_beneath
from skep.worker.storage.adapters.folders import delete
from skep.worker.storage.adapters.sandbox import Sandbox
from skep.worker.storage.adapters.syscalls import FUSE_DEV_IOC_CLONE
from skep.worker.storage.core import gluster

DAEMON, CLIENT = "daemon", "client"
# The client's user, which no stack gets.
CLIENT_UID = TASK_UIDS.start - 1
END_DEADLINE_S = 10.0
PROBE_DEADLINE_S, PROBE_PAUSE_S = 30.0, 60.0
OUTPUT_LIMIT_BYTES = 16 << 20
LOG_LIMIT_BYTES = 16 << 20

_STATE, _LOGS = "/var/lib/glusterd", "/var/log/glusterfs"
# What glusterd must remember. Hook scripts are not among it.
_STATE_NAMES = ("glusterd.info", "options", "peers", "vols")
_COPIED = ("/etc/hosts", "/etc/resolv.conf", "/etc/glusterfs/glusterd.vol")
# See tzfile(5).
_UTC_ZONE = "TZif" + "\0" * 32 + "\0\0\0\1\0\0\0\4" + "\0" * 6 + "UTC\0"
# A sandbox's first process: it reaps orphans, and ends, with all others, when the program does.
_INIT = 'exec 3<&0 </dev/null; trap "kill -TERM -1; wait" TERM; "$@" & wait $!'
# The daemon's first process restarts it instead, so that the node's copy keeps running. If nothing
# else runs, as when the daemon cannot start at all, it ends, and the agent reports that.
_RESTARTING_INIT = """
trap "kill -TERM -1; wait; exit" TERM
pause=1
while :; do
    "$@" & wait $!
    echo "$1 has exited with code $?"
    rm -f /run/glusterd.socket
    kill -0 -1 2>/dev/null || exit 1
    sleep $pause & wait $!
    pause=$((pause < 32 ? 2 * pause : pause))
done
"""
# The first process of a pid namespace does not get signals as others do.
_COMMAND = ("/bin/sh", "-c", 'gluster "$@"; exit', "sh")
# The client may not mount, and so runs this in place of its helper. It attaches the client's
# descriptor to the mount that the agent has made, which is descriptor 3.
_MOUNT_HELPER = f"""#!/usr/bin/perl
open(my $device, "+<&=", $ENV{{_FUSE_DEVFD}}) or die "$!";
my $mounted = pack("L", 3);
ioctl($device, {FUSE_DEV_IOC_CLONE}, $mounted) or die "$!";
"""
# Those that the client itself would use.
_FUSE_OPTIONS = (
    "default_permissions,allow_other,max_read=131072,rootmode=40000,user_id=0,group_id=0"
)


class Process(Protocol):
    """A started program."""

    @property
    def pid(self) -> int:
        """Its process id."""

    @property
    def pidfd(self) -> int:
        """A descriptor that becomes readable when it ends."""

    def reap(self) -> int:
        """Wait for its end, and return its exit code."""


Launch = Callable[[tuple[str, ...], Sequence[int]], Process]
"""Starts a command with these stdin, stdout and stderr, as root and without the agent's
restrictions. Raises OSError."""


class Confined:
    """The confined programs of the node whose storage directory is `directory`. They outlive the
    agent. Without `launch`, they can only be found and ended. Methods block and raise OSError."""

    def __init__(self, directory: Path, launch: Launch | None = None) -> None:
        self._directory = directory
        self._launch = launch
        self._children: dict[str, Process] = {}
        self._sandbox_error = ""
        self._probe_at = 0.0
        self.keys = directory / "keys"
        self.state = directory / "glusterd"

    def is_running(self, name: str) -> bool:
        """Whether the DAEMON or the CLIENT runs."""
        return self._find(name) is not None

    def is_daemon_listening(self) -> bool:
        """Whether glusterd has started, and has not exited since."""
        return self.is_running(DAEMON) and os.path.lexists(self._directory / "run/glusterd.socket")

    def start_daemon(self, program: str) -> None:
        """Start glusterd, which starts the node's copy."""
        # Its pid files are from another pid namespace.
        delete(self._directory / "run")
        writable = {
            str(self._directory / "brick"): self._make("brick"),
            _STATE: self._make(self.state.name),
            "/run": self._make("run"),
            _LOGS: self._make("logs"),
        }
        with contextlib.suppress(FileExistsError):
            os.mknod(self.state / "secure-access")
        with _memory_file() as nothing:
            sandbox = Sandbox(writable, self._key_directories(), _common_files())
            self._start(DAEMON, sandbox, (program, "--no-daemon"), nothing)
        # For admins. Pipes keep their terminal out of its reach.
        script = self._directory / "gluster"
        command = shlex.join(_wrap(self._command_sandbox(), _COMMAND))
        script.write_text(f'#!/bin/sh\n: | {command} --mode=script "$@" 2>&1 | cat -v\n')
        script.chmod(0o700)

    def start_client(self, options: Sequence[str], source: str, mount: Path) -> None:
        """Mount a FUSE file system, listed as `source`, and start the client that serves it."""
        logs = self._make("client-logs")
        os.chown(logs, CLIENT_UID, CLIENT_UID)
        files = {
            **_common_files(),
            f"{_STATE}/secure-access": "",
            "/usr/bin/fusermount-glusterfs": _MOUNT_HELPER,
        }
        # It reads the groups of each caller from /proc.
        sandbox = Sandbox({_LOGS: logs}, self._key_directories(), files, CLIENT_UID, True)
        with open("/dev/fuse", "r+b", buffering=0) as device:
            libc = ctypes.CDLL(None, use_errno=True)
            data = f"{_FUSE_OPTIONS},fd={device.fileno()}".encode()
            if libc.mount(source.encode(), os.fsencode(mount), b"fuse.glusterfs", 0, data):
                raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), str(mount))
            command = ("glusterfs", "--no-daemon", f"--log-file={_LOGS}/client.log", *options)
            self._start(CLIENT, sandbox, (*command, "/mnt"), device.fileno())

    def run_command(
        self, arguments: Sequence[str], given: str, deadline_s: float
    ) -> tuple[int, str, str]:
        """Run `gluster`; return its exit code, output and errors. Raises Retryable at the
        deadline."""
        argv = _wrap(self._command_sandbox(), (*_COMMAND, *arguments))
        return self._run(argv, given, deadline_s)

    def find_sandbox_error(self) -> str:
        """Return why no sandbox can be created here, and what to do; "" if one can. A success is
        remembered, and a failure for PROBE_PAUSE_S."""
        if time.monotonic() < self._probe_at:
            return self._sandbox_error
        try:
            argv = _wrap(Sandbox({}, {}, _common_files()), ("/bin/true",))
            code, _, errors = self._run(argv, "", PROBE_DEADLINE_S)
        except (OSError, Retryable) as error:
            code, errors = 1, f"it cannot be confined: {error}"
        if code == 0:
            self._sandbox_error, self._probe_at = "", math.inf
        else:
            reason = errors.strip().rpartition("\n")[2][:200] or f"its sandbox exits with {code}"
            self._sandbox_error = (
                f'{reason}; fix that, or set "confine_storage": false in agent.json'
            )
            self._probe_at = time.monotonic() + PROBE_PAUSE_S
        return self._sandbox_error

    def _run(self, argv: tuple[str, ...], given: str, deadline_s: float) -> tuple[int, str, str]:
        with _memory_file() as stdin, _memory_file() as stdout, _memory_file() as stderr:
            os.pwrite(stdin, given.encode(), 0)
            assert self._launch is not None
            running = self._launch(argv, (stdin, stdout, stderr))
            has_ended = _wait(running.pidfd, deadline_s)
            if not has_ended:
                signal.pidfd_send_signal(running.pidfd, signal.SIGKILL)
            code = running.reap()
            if not has_ended:
                raise Retryable(f"gluster: no response within {deadline_s:g} s")
            return code, _read(stdout), _read(stderr)

    def end(self, name: str) -> None:
        """End the DAEMON or the CLIENT, with all that it has started."""
        if (pid := self._find(name)) is None:
            return
        with contextlib.suppress(ProcessLookupError):
            pidfd = os.pidfd_open(pid)
            try:
                for number in (signal.SIGTERM, signal.SIGKILL):
                    signal.pidfd_send_signal(pidfd, number)
                    if _wait(pidfd, END_DEADLINE_S):
                        break
            finally:
                os.close(pidfd)

    def describe_failure(self, name: str) -> str:
        """Say why the DAEMON or the CLIENT has ended, or where to find out."""
        logs = self._directory / ("logs" if name == DAEMON else "client-logs")
        return self.find_sandbox_error() or f"see {logs} and {self._directory / name}.out"

    def copy_ports(self) -> Iterator[int]:
        """The ports of the copies that run here."""
        if (pid := self._find(DAEMON)) is None:
            return
        # They are daemons, and so children of the sandbox's first process.
        for child in (child for first in _list_children(pid) for child in _list_children(first)):
            with contextlib.suppress(OSError):
                command_line = Path(f"/proc/{child}/cmdline").read_text(errors="replace")
                port = gluster.copy_port(command_line)
                if port is not None and port in GLUSTER_BRICK_PORTS:
                    yield port

    def trim_logs(self) -> None:
        """Empty the logs that exceed LOG_LIMIT_BYTES. logrotate must not work there as root."""
        for name in ("logs", "client-logs"):
            with contextlib.suppress(OSError):
                for entry in walk_beneath(self._directory / name):
                    if entry.status.st_size > LOG_LIMIT_BYTES:
                        _empty(entry.name, entry.parent_fd)

    def _command_sandbox(self) -> Sandbox:
        writable = {"/run": self._make("run"), _LOGS: self._make("logs")}
        readable = {**self._key_directories(), _STATE: self._make(self.state.name)}
        return Sandbox(writable, readable, _common_files())

    def _key_directories(self) -> dict[str, str]:
        # The first also hides the node's key, which unconfined programs get there.
        paths = ("/usr/lib/ssl", "/etc/ssl") if Path("/usr/lib/ssl").is_dir() else ("/etc/ssl",)
        return dict.fromkeys(paths, str(self.keys))

    def _make(self, name: str) -> str:
        (self._directory / name).mkdir(mode=0o700, exist_ok=True)
        return str(self._directory / name)

    def _start(self, name: str, sandbox: Sandbox, command: Sequence[str], stdin: int) -> None:
        if (former := self._children.pop(name, None)) is not None:
            former.reap()
        assert self._launch is not None
        init = _RESTARTING_INIT if name == DAEMON else _INIT
        argv = _wrap(sandbox, ("/bin/sh", "-c", init, "sh", *command))
        path = self._directory / f"{name}.out"
        path.unlink(missing_ok=True)
        with path.open("xb") as output:
            running = self._launch(argv, (stdin, output.fileno(), output.fileno()))
        self._children[name] = running
        (self._directory / f"{name}.process").write_text(f"{running.pid} {_identify(running.pid)}")

    def _find(self, name: str) -> int | None:
        try:
            pid, _, identity = (self._directory / f"{name}.process").read_text().partition(" ")
            return int(pid) if identity and identity == _identify(int(pid)) else None
        except (FileNotFoundError, ValueError):
            return None


def move_state(source: Path, target: Path) -> None:
    """Move glusterd's state, if `source` has a volume's, while no glusterd runs. Repeating it
    completes an interrupted move. Raises OSError."""
    if not (source / "vols" / gluster.VOLUME).exists():
        return
    target.mkdir(mode=0o700, exist_ok=True)
    for name in _STATE_NAMES:
        delete(target / name)
        if (source / name).is_symlink():
            continue
        if (source / name).is_dir():
            shutil.copytree(source / name, target / name, symlinks=True, ignore=_list_special)
        elif (source / name).is_file():
            shutil.copyfile(source / name, target / name)
    os.sync()
    # At once, so that no part of it is taken for the whole.
    delete(source / "moved")
    (source / "vols").rename(source / "moved")
    for name in (*_STATE_NAMES, "moved"):
        delete(source / name)


def _list_special(directory: str, names: Sequence[str]) -> list[str]:
    modes = {name: Path(directory, name).lstat().st_mode for name in names}
    return [name for name, mode in modes.items() if not (stat.S_ISDIR(mode) or stat.S_ISREG(mode))]


def _wrap(sandbox: Sandbox, command: Sequence[str]) -> tuple[str, ...]:
    return (sys.executable, "-P", "-m", Sandbox.__module__, json.dumps(sandbox), *command)


def _common_files() -> dict[str, str]:
    files = {"/etc/passwd": "root:x:0:0::/:/bin/sh\n", "/etc/group": "root:x:0:\n"}
    # Without it, logging changes errno, and the client does not run its mount helper.
    files["/etc/localtime"] = _UTC_ZONE
    # Geo-replication would run commands that peers configure.
    for pattern in ("lib/*/glusterfs/gsyncd", "libexec/glusterfs/gsyncd"):
        files.update((str(path), "#!/bin/sh\necho gsyncd\n") for path in Path("/usr").glob(pattern))
    for path in _COPIED:
        with contextlib.suppress(FileNotFoundError):
            files[path] = os.fsdecode(Path(path).read_bytes()[:16384])
    return files


def _identify(pid: int) -> str:
    """Return the boot and start time of a process, since its pid may be reused; "" if it has
    ended."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
    except (FileNotFoundError, ProcessLookupError):
        return ""
    boot_id = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    return "" if fields[0] == b"Z" else f"{boot_id} {int(fields[19])}"


def _list_children(pid: int) -> list[int]:
    return list(map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split()))


def _wait(pidfd: int, deadline_s: float) -> bool:
    poll = select.poll()
    poll.register(pidfd, select.POLLIN)
    return bool(poll.poll(deadline_s * 1000))


@contextlib.contextmanager
def _memory_file() -> Iterator[int]:
    """A file that is nowhere on the machine, so that its owner and mode do not matter."""
    fd = os.memfd_create("gluster")
    try:
        yield fd
    finally:
        os.close(fd)


def _read(fd: int) -> str:
    return os.pread(fd, min(os.fstat(fd).st_size, OUTPUT_LIMIT_BYTES), 0).decode(errors="replace")


def _empty(name: str, parent_fd: int) -> None:
    fd = os.open(name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=parent_fd)
    try:
        if stat.S_ISREG(os.fstat(fd).st_mode):
            os.truncate(f"/proc/self/fd/{fd}", 0)
    finally:
        os.close(fd)
