"""Runs the GlusterFS processes in sandboxes.

GlusterFS lets its peers access any path on the host, and its clients load whatever a server
specifies. The daemon, the CLI and the client therefore get a dedicated key instead of the node's,
and see only these parts of the node's storage directory:

    brick/        the node's replica                  daemon
    glusterd/     daemon state                        daemon; read-only for the CLI
    run/          daemon sockets                      daemon, CLI
    logs/                                             daemon, CLI
    client-logs/                                      client
    keys/         see `GlusterKeys`                   read-only for all

Other nodes control the writable directories, so never follow symlinks or execute files in them.
"""

from __future__ import annotations

import contextlib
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
from skep.domain.identity import IssuedIdentity
from skep.domain.rows.objects import TASK_UIDS
from skep.errors import Retryable
from skep.identity import certificates
from skep.identity.adapters.credentials import replace_file
from skep.runtime import syscalls
from skep.runtime.beneath import walk_beneath
from skep.runtime.confinement import kernel
from skep.runtime.diskwork import open_fd
from skep.worker.storage.adapters.directories import delete
from skep.worker.storage.adapters.sandbox import FUSE_DEV_IOC_CLONE, Sandbox
from skep.worker.storage.core import gluster

DAEMON, CLIENT = "daemon", "client"
# The user that the client runs as. It is never assigned to a stack.
CLIENT_UID = TASK_UIDS.start - 1
STOP_DEADLINE_S = 10.0
PROBE_DEADLINE_S, PROBE_RETRY_S = 30.0, 60.0
OUTPUT_LIMIT_BYTES = 16 << 20
LOG_LIMIT_BYTES = 16 << 20

_STATE, _LOGS = "/var/lib/glusterd", "/var/log/glusterfs"
# The glusterd state to preserve. Hook scripts are deliberately excluded.
_STATE_NAMES = ("glusterd.info", "options", "peers", "vols")
_COPIED = ("/etc/hosts", "/etc/resolv.conf", "/etc/glusterfs/glusterd.vol")
# See tzfile(5).
_UTC_ZONE = "TZif" + "\0" * 32 + "\0\0\0\1\0\0\0\4" + "\0" * 6 + "UTC\0"
# Init process of a sandbox. It reaps orphans, and exits with all other processes when the command
# exits.
_INIT = 'exec 3<&0 </dev/null; trap "kill -TERM -1; wait" TERM; "$@" & wait $!'
# The daemon's init process restarts the daemon instead, so that the brick keeps running. If nothing
# else is running, for example because the daemon cannot start at all, it exits and the agent
# reports the failure.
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
# Run the command under a shell, because PID 1 of a namespace does not receive signals normally.
_COMMAND = ("/bin/sh", "-c", 'gluster "$@"; exit', "sh")
# The client is not allowed to mount, so it runs this script in place of its mount helper. The
# script attaches the client's descriptor to the mount that the agent created, which is descriptor
# 3.
_MOUNT_HELPER = f"""#!/usr/bin/perl
open(my $device, "+<&=", $ENV{{_FUSE_DEVFD}}) or die "$!";
my $mounted = pack("L", 3);
ioctl($device, {FUSE_DEV_IOC_CLONE}, $mounted) or die "$!";
"""
# The mount options that the client would use itself.
_FUSE_OPTIONS = (
    "default_permissions,allow_other,max_read=131072,rootmode=40000,user_id=0,group_id=0"
)

# Roots are written first, because the new certificate may be signed by the latest root.
EXTENSIONS = ("ca", "key", "pem")
_END = b"-----END CERTIFICATE-----\n"


class Process(Protocol):
    """A started process."""

    @property
    def pid(self) -> int:
        """The process ID."""

    @property
    def pidfd(self) -> int:
        """A file descriptor that becomes readable when the process exits."""

    def reap(self) -> int:
        """Wait for the process to exit and return its exit code."""


Launch = Callable[[tuple[str, ...], Sequence[int]], Process]
"""Starts a command with the given stdin, stdout and stderr, as root and outside the agent's
sandbox. Raises OSError on failure.
"""


class ConfinedGluster:
    """The sandboxed GlusterFS processes of the node with storage directory `directory`.

    The processes outlive the agent. Without `launch`, they can only be found and stopped. Methods
    block and raise OSError on failure.
    """

    def __init__(self, directory: Path, launch: Launch | None = None) -> None:
        self._directory = directory
        self._launch = launch
        self._children: dict[str, Process] = {}
        self._sandbox_error = ""
        self._probe_at = 0.0
        self.keys = directory / "keys"
        self.state = directory / "glusterd"

    def is_running(self, name: str) -> bool:
        """Return whether the DAEMON or CLIENT process is running."""
        return self._find(name) is not None

    def is_daemon_listening(self) -> bool:
        """Return whether glusterd has started and is still running."""
        return self.is_running(DAEMON) and os.path.lexists(self._directory / "run/glusterd.socket")

    def start_daemon(self, program: str) -> None:
        """Start glusterd, which in turn starts the node's brick."""
        # Old PID files refer to a different PID namespace.
        delete(self._directory / "run")
        writable = {
            str(self._directory / "brick"): self._ensure_directory("brick"),
            _STATE: self._ensure_directory(self.state.name),
            "/run": self._ensure_directory("run"),
            _LOGS: self._ensure_directory("logs"),
        }
        with contextlib.suppress(FileExistsError):
            os.mknod(self.state / "secure-access")
        with _memory_file() as empty_stdin:
            sandbox = Sandbox(writable, self._key_directories(), _common_files())
            self._start(DAEMON, sandbox, (program, "--no-daemon"), empty_stdin)
        # A wrapper script for admins. The pipes keep the sandbox from accessing their terminal.
        script = self._directory / "gluster"
        command = shlex.join(_wrap(self._command_sandbox(), _COMMAND))
        script.write_text(f'#!/bin/sh\n: | {command} --mode=script "$@" 2>&1 | cat -v\n')
        script.chmod(0o700)

    def start_client(self, options: Sequence[str], source: str, mount: Path) -> None:
        """Mount a FUSE file system, listed as `source`, and start the client that serves it."""
        logs = self._ensure_directory("client-logs")
        os.chown(logs, CLIENT_UID, CLIENT_UID)
        files = {
            **_common_files(),
            f"{_STATE}/secure-access": "",
            "/usr/bin/fusermount-glusterfs": _MOUNT_HELPER,
        }
        # The client reads each caller's groups from /proc.
        sandbox = Sandbox({_LOGS: logs}, self._key_directories(), files, CLIENT_UID, True)
        with open("/dev/fuse", "r+b", buffering=0) as device:
            data = f"{_FUSE_OPTIONS},fd={device.fileno()}"
            kernel.mount(source, str(mount), 0, "fuse.glusterfs", data)
            command = ("glusterfs", "--no-daemon", f"--log-file={_LOGS}/client.log", *options)
            self._start(CLIENT, sandbox, (*command, "/mnt"), device.fileno())

    def run_command(
        self, arguments: Sequence[str], stdin_text: str, deadline_s: float
    ) -> tuple[int, str, str]:
        """Run `gluster` and return its exit code, stdout and stderr.

        Raises Retryable on timeout.
        """
        argv = _wrap(self._command_sandbox(), (*_COMMAND, *arguments))
        return self._run(argv, stdin_text, deadline_s)

    def find_sandbox_error(self) -> str:
        """Return an error message if a sandbox cannot be created, or "" otherwise.

        The message includes a suggested fix. A success is cached indefinitely, and a failure for
        PROBE_RETRY_S.
        """
        if time.monotonic() < self._probe_at:
            return self._sandbox_error
        try:
            argv = _wrap(Sandbox({}, {}, _common_files()), ("/bin/true",))
            code, _, errors = self._run(argv, "", PROBE_DEADLINE_S)
        except (OSError, Retryable) as error:
            code, errors = 1, f"cannot create its sandbox: {error}"
        if code == 0:
            self._sandbox_error, self._probe_at = "", math.inf
        else:
            reason = (
                errors.strip().rpartition("\n")[2][:200] or f"its sandbox exited with code {code}"
            )
            self._sandbox_error = (
                f'{reason}; fix that, or set "confine_storage": false in agent.json'
            )
            self._probe_at = time.monotonic() + PROBE_RETRY_S
        return self._sandbox_error

    def _run(
        self, argv: tuple[str, ...], stdin_text: str, deadline_s: float
    ) -> tuple[int, str, str]:
        with _memory_file() as stdin, _memory_file() as stdout, _memory_file() as stderr:
            os.pwrite(stdin, stdin_text.encode(), 0)
            assert self._launch is not None
            process = self._launch(argv, (stdin, stdout, stderr))
            has_exited = _wait(process.pidfd, deadline_s)
            if not has_exited:
                syscalls.pidfd_send_signal(process.pidfd, signal.SIGKILL)
            code = process.reap()
            if not has_exited:
                raise Retryable(f"gluster: no response within {deadline_s:g} s")
            return code, _read(stdout), _read(stderr)

    def stop(self, name: str) -> None:
        """Stop the DAEMON or CLIENT process and all of its descendants."""
        if (pid := self._find(name)) is None:
            return
        with contextlib.suppress(ProcessLookupError):
            pidfd = syscalls.pidfd_open(pid)
            try:
                for number in (signal.SIGTERM, signal.SIGKILL):
                    syscalls.pidfd_send_signal(pidfd, number)
                    if _wait(pidfd, STOP_DEADLINE_S):
                        break
            finally:
                os.close(pidfd)

    def describe_failure(self, name: str) -> str:
        """Return the exit reason of the DAEMON or CLIENT process, or the location of its logs."""
        logs = self._directory / ("logs" if name == DAEMON else "client-logs")
        return self.find_sandbox_error() or f"see {logs} and {self._directory / name}.out"

    def brick_ports(self) -> Iterator[int]:
        """Yield the ports of the bricks running on this node."""
        if (pid := self._find(DAEMON)) is None:
            return
        # Brick processes daemonize, which makes them children of the sandbox's init process.
        for child in (child for first in _list_children(pid) for child in _list_children(first)):
            with contextlib.suppress(OSError):
                command_line = Path(f"/proc/{child}/cmdline").read_text(errors="replace")
                port = gluster.brick_port(command_line)
                if port is not None and port in GLUSTER_BRICK_PORTS:
                    yield port

    def trim_logs(self) -> None:
        """Truncate logs that exceed LOG_LIMIT_BYTES.

        Running logrotate on them as root would be unsafe.
        """
        for name in ("logs", "client-logs"):
            with contextlib.suppress(OSError):
                for entry in walk_beneath(self._directory / name):
                    if entry.status.st_size > LOG_LIMIT_BYTES:
                        _truncate(entry.name, entry.parent_fd)

    def _command_sandbox(self) -> Sandbox:
        writable = {"/run": self._ensure_directory("run"), _LOGS: self._ensure_directory("logs")}
        readable = {**self._key_directories(), _STATE: self._ensure_directory(self.state.name)}
        return Sandbox(writable, readable, _common_files())

    def _key_directories(self) -> dict[str, str]:
        # The first path also hides the node's key, which is stored there for unconfined processes.
        paths = ("/usr/lib/ssl", "/etc/ssl") if Path("/usr/lib/ssl").is_dir() else ("/etc/ssl",)
        return dict.fromkeys(paths, str(self.keys))

    def _ensure_directory(self, name: str) -> str:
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
            process = self._launch(argv, (stdin, output.fileno(), output.fileno()))
        self._children[name] = process
        (self._directory / f"{name}.process").write_text(f"{process.pid} {_identify(process.pid)}")

    def _find(self, name: str) -> int | None:
        try:
            pid, _, identity = (self._directory / f"{name}.process").read_text().partition(" ")
            return int(pid) if identity and identity == _identify(int(pid)) else None
        except (FileNotFoundError, ValueError):
            return None


def move_state(source: Path, target: Path) -> None:
    """Move glusterd's state to `target` if `source` has the volume. glusterd must not be running.

    Calling this again completes an interrupted move. Raises OSError on failure.
    """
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
    # Rename atomically, so that partly deleted state is never mistaken for complete state.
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
    # Without this file, logging overwrites errno and the client does not run its mount helper.
    files["/etc/localtime"] = _UTC_ZONE
    # Geo-replication would run commands that peers configure.
    for pattern in ("lib/*/glusterfs/gsyncd", "libexec/glusterfs/gsyncd"):
        files.update((str(path), "#!/bin/sh\necho gsyncd\n") for path in Path("/usr").glob(pattern))
    for path in _COPIED:
        with contextlib.suppress(FileNotFoundError):
            files[path] = os.fsdecode(Path(path).read_bytes()[:16384])
    return files


def _identify(pid: int) -> str:
    """Return the boot ID and start time of a process, or "" if it has exited.

    These guard against PID reuse.
    """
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
    """Yield an anonymous in-memory file, which avoids ownership and permission issues."""
    fd = syscalls.memfd_create("gluster")
    try:
        yield fd
    finally:
        os.close(fd)


def _read(fd: int) -> str:
    return os.pread(fd, min(os.fstat(fd).st_size, OUTPUT_LIMIT_BYTES), 0).decode(errors="replace")


def _truncate(name: str, parent_fd: int) -> None:
    with open_fd(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=parent_fd) as fd:
        if stat.S_ISREG(os.fstat(fd).st_mode):
            os.truncate(f"/proc/self/fd/{fd}", 0)


class GlusterKeys:
    """The TLS files of a confined GlusterFS, stored in `directory` and owned by user `uid`.

    GlusterFS reads these files for each new connection and keeps existing connections open, so
    rotating a certificate or root does not interrupt any mount.

    Other nodes can read any file that GlusterFS can access, so a sandboxed GlusterFS gets a
    dedicated key that Skep does not accept for anything else. Without the sandbox, GlusterFS uses
    the node's key.

    `identity` is the node's identity directory. Methods block and raise OSError on failure.
    """

    def __init__(self, identity: Path, directory: Path, uid: int) -> None:
        self._identity = identity
        self._directory = directory
        self._uid = uid
        self._key = directory.with_name("key.pem")

    @property
    def exist(self) -> bool:
        """Whether GlusterFS has a key and a certificate."""
        return (self._directory / "glusterfs.pem").exists()

    def key_to_certify(self) -> bytes:
        """Return the public key (PEM) if it needs a new certificate, or b"" otherwise."""
        has_roots = _read_if_exists(self._directory / "glusterfs.ca") == _read_if_exists(
            self._identity / "ca.pem"
        )
        if self.exist and has_roots:
            return b""
        if not self._key.exists():
            replace_file(self._key, certificates.new_key())
        return certificates.public_key(self._key.read_bytes())

    def accept(self, issued: IssuedIdentity) -> None:
        """Install the certificate issued by the managers."""
        self._directory.mkdir(mode=0o700, exist_ok=True)
        os.chown(self._directory, self._uid, self._uid)
        # Write the roots first, with an extra newline that the last step removes, so that an
        # interrupted update is detected.
        roots = self._directory / "glusterfs.ca"
        replace_file(roots, issued.roots + b"\n")
        replace_file(self._directory / "glusterfs.key", self._key.read_bytes())
        replace_file(self._directory / "glusterfs.pem", issued.storage)
        replace_file(roots, issued.roots)


def _read_if_exists(path: Path) -> bytes:
    return path.read_bytes() if path.exists() else b""


def write_keys(identity: Path, directory: Path) -> None:
    """Copy the node's key and certificates from `identity` to `directory`.

    Raises OSError on failure.
    """
    contents = (
        (identity / "ca.pem").read_bytes(),
        (identity / "key.pem").read_bytes(),
        _certificate_chain(identity),
    )
    for extension, data in zip(EXTENSIONS, contents, strict=True):
        path = directory / f"glusterfs.{extension}"
        if not path.exists() or path.read_bytes() != data:
            replace_file(path, data)


def remove_keys(identity: Path, directory: Path) -> bool:
    """Delete the files that `write_keys` copied, and return whether there were any.

    Raises OSError on failure.
    """
    node_key, copied_key = identity / "key.pem", directory / "glusterfs.key"
    if (
        not node_key.exists()
        or not copied_key.exists()
        or node_key.read_bytes() != copied_key.read_bytes()
    ):
        return False
    for extension in EXTENSIONS:
        (directory / f"glusterfs.{extension}").unlink(missing_ok=True)
    return True


def _certificate_chain(identity: Path) -> bytes:
    """Return the node's long-lived certificate chain for GlusterFS.

    The certificate expires together with the root, so GlusterFS needs no renewals. During a root
    rotation, the chain includes the intermediates from cert.pem, for nodes that trust only the old
    root.
    """
    _, _, intermediates = (identity / "cert.pem").read_bytes().partition(_END)
    return (identity / "renewal.pem").read_bytes() + intermediates
