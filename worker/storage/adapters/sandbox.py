"""Runs an untrusted command in a sandbox: `python -m ...sandbox SETTINGS COMMAND...`.

SETTINGS is a `Sandbox` encoded as a JSON list. The command, which other nodes may control, sees the
host's binaries and libraries read-only, plus the directories it is given. It cannot execute files
or open devices in those directories, but it can execute what it writes to its standard streams if
they are files. It shares the host's network, but not its processes, IPC objects or file system
sockets. It runs as PID 1 of a new namespace and as a child of this process, which must start as
root. This module keeps its imports small because every GlusterFS command goes through it.
"""

from __future__ import annotations

import ctypes
import json
import os
import signal
import stat
import struct
import sys
from collections.abc import Mapping
from typing import NamedTuple

from skep.worker.storage.adapters.syscalls import SyscallFilter

EXIT_NOT_CONFINED = 125
PATH = "/usr/sbin:/usr/bin:/sbin:/bin"

# The new root is assembled here, in a private mount namespace.
_ROOT = "/mnt"
_SYSTEM = ("/usr", "/bin", "/sbin", "/lib", "/lib64")
_RESERVED_PORTS = "net/ipv4/ip_local_reserved_ports"
_DEVICES = {"null": (1, 3), "zero": (1, 5), "random": (1, 8), "urandom": (1, 9), "fuse": (10, 229)}
# CHOWN, DAC_OVERRIDE, FOWNER, FSETID and MKNOD to manage all users' files, and SYS_ADMIN for their
# `trusted.*` attributes.
_CAPABILITIES = (0, 1, 3, 4, 27, 21)
_RDONLY, _NOSUID, _NODEV, _NOEXEC, _REMOUNT, _BIND = 1, 2, 4, 8, 32, 0x1000
_PRIVATE_RECURSIVE, _MNT_DETACH = 0x44000, 2
_INERT = _NOSUID | _NODEV | _NOEXEC
_NEW_MOUNTS_IPC_UTS = 0x00020000 | 0x08000000 | 0x04000000
_NEW_PIDS, _PR_SET_PDEATHSIG = 0x20000000, 1
_PR_CAPBSET_READ, _PR_CAPBSET_DROP, _CAPABILITY_VERSION = 23, 24, 0x20080522
_LANDLOCK_CREATE, _LANDLOCK_ADD_RULE, _LANDLOCK_RESTRICT = 444, 445, 446
_LANDLOCK_VERSION, _RULE_PATH_BENEATH, _SCOPE_ABSTRACT_SOCKETS = 1, 1, 1
# All access rights from EXECUTE through REFER.
_FILE_ACCESS, _ACCESS_TRUNCATE = (1 << 14) - 1, 1 << 14
# Linux 5.19, 6.2 and 6.12. Before 5.19, Landlock does not allow moving a file to another directory.
_ABI_WITH_REFER, _ABI_WITH_TRUNCATE, _ABI_WITH_SCOPES = 2, 3, 6

_libc = ctypes.CDLL(None, use_errno=True)


class Sandbox(NamedTuple):
    """The file system view and privileges of a sandboxed command."""

    writable: Mapping[str, str]
    """Maps writable directories in the sandbox to host directories."""
    readable: Mapping[str, str]
    """Maps read-only directories in the sandbox to host directories."""
    files: Mapping[str, str]
    """Maps paths to the contents of read-only files, which may shadow host binaries."""
    uid: int = 0
    """User to run as. Root gets the capabilities that a file server needs; other users get none."""
    sees_processes: bool = False
    """Whether /proc lists the host's processes. If so, nothing else may use `uid`."""


def main() -> None:
    """Run the command and exit with its exit code, or with EXIT_NOT_CONFINED if the sandbox fails.

    SIGTERM is forwarded to the command. If this process is killed, so is everything in the sandbox.
    """
    sandbox, command = Sandbox(*json.loads(sys.argv[1])), sys.argv[2:]
    try:
        syscalls = SyscallFilter()
        _check(_libc.unshare(_NEW_MOUNTS_IPC_UTS), "unshare")
        _mount("none", "/", _PRIVATE_RECURSIVE)
        os.umask(0o022)
        _build_root(sandbox)
        if sandbox.sees_processes:
            _mount_proc()
        _check(_libc.unshare(_NEW_PIDS), "unshare")
        if (child := os.fork()) == 0:
            _enter(sandbox)
            syscalls.load()
            os.execve(command[0], command, {"PATH": PATH})
    except OSError as error:
        print(f"cannot create its sandbox: {error}", file=sys.stderr)
        sys.exit(EXIT_NOT_CONFINED)
    signal.signal(signal.SIGTERM, lambda number, _: os.kill(child, number))
    os._exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) & 0xFF)


def _enter(sandbox: Sandbox) -> None:
    if not sandbox.sees_processes:
        _mount_proc()
    # Drop the controlling terminal, so that the command cannot interfere with an admin's terminal.
    os.setsid()
    os.chdir(_ROOT)
    _check(_libc.pivot_root(b".", b"."), "pivot_root")
    _check(_libc.umount2(b".", _MNT_DETACH), "umount")
    os.chdir("/")
    _enter_landlock_domain()
    _drop_privileges(sandbox.uid)
    # Set this last, because changing the user resets it.
    _check(_libc.prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL)), "prctl")
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)


def _mount_proc() -> None:
    """Mount /proc for the caller's PID namespace, and hide everything but the process entries.

    GlusterFS also needs to read cpuinfo and the reserved ports, and to write its thread names.
    """
    _mount("proc", f"{_ROOT}/proc", _INERT, "proc")
    for entry in list(os.scandir(f"{_ROOT}/proc")):
        if entry.name == "cpuinfo":
            _bind(entry.path, "/proc/cpuinfo", _INERT | _RDONLY)
        elif entry.name == "sys":
            _mount(f"{_ROOT}/settings", entry.path, _BIND)
        elif not entry.name.isdecimal() and not entry.is_symlink():
            _mount(_ROOT + ("/empty" if entry.is_dir() else "/dev/null"), entry.path, _BIND)


def _build_root(sandbox: Sandbox) -> None:
    # Open these first, because they may be under _ROOT.
    directories = [
        (target, os.open(source, os.O_PATH | os.O_DIRECTORY), flags)
        for sources, flags in ((sandbox.writable, _INERT), (sandbox.readable, _INERT | _RDONLY))
        for target, source in sources.items()
    ]
    _mount("skep", _ROOT, _NOSUID, "tmpfs", "mode=755")
    for path in _SYSTEM:
        if os.path.islink(path):
            os.symlink(os.readlink(path), _ROOT + path)
        elif os.path.isdir(path):
            _bind(path, path, _RDONLY | _NOSUID | _NODEV)
    for path in ("/dev", "/proc", "/tmp", "/run", "/var", "/mnt", "/empty"):
        os.mkdir(_ROOT + path)
    # Hide /usr/local, where admins may keep configuration.
    if os.path.isdir("/usr/local"):
        _bind(f"{_ROOT}/empty", "/usr/local", _INERT | _RDONLY)
    os.symlink("/run", f"{_ROOT}/var/run")
    for name, numbers in _DEVICES.items():
        os.mknod(f"{_ROOT}/dev/{name}", stat.S_IFCHR, os.makedev(*numbers))
        os.chmod(f"{_ROOT}/dev/{name}", 0o666)
    for path in ("/tmp", "/run"):
        _mount("skep", _ROOT + path, _INERT, "tmpfs", "mode=1777,size=64m")
    with open(f"/proc/sys/{_RESERVED_PORTS}") as ports:
        files = {f"/settings/{_RESERVED_PORTS}": ports.read(), **sandbox.files}
    for number, (path, text) in enumerate(files.items()):
        _add_file(path, text, f"/file-{number}")
    # Mount these last, so that root never operates in a directory that the command has written to.
    for target, fd, flags in directories:
        _bind(f"/proc/self/fd/{fd}", target, flags)
        os.close(fd)
    _mount("none", _ROOT, _REMOUNT | _BIND | _RDONLY | _NOSUID)


def _add_file(path: str, text: str, spare_path: str) -> None:
    is_hiding = os.path.exists(_ROOT + path)
    written = _ROOT + (spare_path if is_hiding else path)
    os.makedirs(os.path.dirname(written), exist_ok=True)
    with open(os.open(written, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o755), "wb") as file:
        file.write(os.fsencode(text))
    if is_hiding:
        _bind(written, path, _RDONLY | _NOSUID | _NODEV)


def _bind(source: str, target: str, flags: int) -> None:
    if not os.path.exists(_ROOT + target):
        os.makedirs(_ROOT + target)
    _mount(source, _ROOT + target, _BIND)
    _mount("none", _ROOT + target, _REMOUNT | _BIND | flags)


def _mount(source: str, target: str, flags: int, kind: str = "", options: str = "") -> None:
    paths = os.fsencode(source), os.fsencode(target)
    result = _libc.mount(*paths, kind.encode(), ctypes.c_ulong(flags), options.encode())
    _check(result, f"mount {target}")


def _enter_landlock_domain() -> None:
    """Deny access to files outside the sandbox's root; see landlock(7).

    This also covers access through a directory descriptor from another sandbox, or through
    /proc/PID of a process with the same user. If the kernel supports it, abstract Unix sockets,
    which belong to the network namespace, are hidden too.
    """
    abi = _libc.syscall(_LANDLOCK_CREATE, None, ctypes.c_size_t(0), _LANDLOCK_VERSION)
    if abi < _ABI_WITH_REFER:
        raise OSError("Landlock is missing or disabled (requires Linux 5.19 or later)")
    scopes = _SCOPE_ABSTRACT_SOCKETS if abi >= _ABI_WITH_SCOPES else 0
    access = _FILE_ACCESS | (_ACCESS_TRUNCATE if abi >= _ABI_WITH_TRUNCATE else 0)
    attributes = struct.pack("QQQ", access, 0, scopes)
    ruleset = _libc.syscall(_LANDLOCK_CREATE, attributes, ctypes.c_size_t(len(attributes)), 0)
    _check(min(ruleset, 0), "landlock")
    root = os.open("/", os.O_PATH)
    rule = struct.pack("=Qi", access, root)
    _check(_libc.syscall(_LANDLOCK_ADD_RULE, ruleset, _RULE_PATH_BENEATH, rule, 0), "landlock")
    _check(_libc.syscall(_LANDLOCK_RESTRICT, ruleset, 0), "landlock")
    os.close(root)
    os.close(ruleset)


def _drop_privileges(uid: int) -> None:
    retained = _CAPABILITIES if uid == 0 else ()
    mask = 0
    for capability in range(64):
        if _libc.prctl(_PR_CAPBSET_READ, ctypes.c_ulong(capability)) != 1:
            continue
        if capability in retained:
            mask |= 1 << capability
        else:
            _check(_libc.prctl(_PR_CAPBSET_DROP, ctypes.c_ulong(capability)), "prctl")
    os.setgroups(())
    os.setresgid(uid, uid, uid)
    os.setresuid(uid, uid, uid)
    header = ctypes.create_string_buffer(struct.pack("Ii", _CAPABILITY_VERSION, 0))
    _check(_libc.capset(header, struct.pack("6I", mask, mask, 0, 0, 0, 0)), "capset")


def _check(result: int, action: str) -> None:
    if result != 0:
        number = ctypes.get_errno()
        raise OSError(number, f"{action}: {os.strerror(number)}")


if __name__ == "__main__":
    main()
