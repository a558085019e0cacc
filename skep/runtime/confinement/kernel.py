"""The kernel's means of confining a process. Functions raise OSError on failure.

This module keeps its imports small, because it is loaded before every confined command.
"""

from __future__ import annotations

import ctypes
import os
import signal
import stat
import struct
from collections.abc import Collection, Iterable, Mapping

from skep.runtime import syscalls

CAP_CHOWN, CAP_DAC_OVERRIDE, CAP_DAC_READ_SEARCH, CAP_FOWNER, CAP_FSETID = range(5)
CAP_SETPCAP, CAP_SYS_ADMIN, CAP_MKNOD, CAP_SETFCAP = 8, 21, 27, 31

RDONLY, NOSUID, NODEV, NOEXEC, REMOUNT, BIND = 1, 2, 4, 8, 32, 0x1000
INERT = NOSUID | NODEV | NOEXEC
PRIVATE_RECURSIVE, SLAVE_RECURSIVE = 0x44000, 0x84000
NEW_MOUNTS, NEW_UTS, NEW_IPC = 0x00020000, 0x04000000, 0x08000000
NEW_PIDS, NEW_NETWORK = 0x20000000, 0x40000000

# Landlock's access rights for files.
EXECUTE, WRITE_FILE, READ_FILE, READ_DIR, REMOVE_DIR, REMOVE_FILE = (1 << bit for bit in range(6))
MAKE_DIR, MAKE_REG, REFER, TRUNCATE = 1 << 7, 1 << 8, 1 << 13, 1 << 14
ALL_ACCESS = (1 << 15) - 1
# Linux 5.19, 6.2 and 6.12. Before 5.19, Landlock does not allow moving a file to another directory.
ABI_WITH_REFER, ABI_WITH_TRUNCATE, ABI_WITH_SCOPES = 2, 3, 6

_OPEN_TREE, _MOVE_MOUNT, _PIDFD_GETFD = 428, 429, 438
_LANDLOCK_CREATE, _LANDLOCK_ADD_RULE, _LANDLOCK_RESTRICT = 444, 445, 446
_LANDLOCK_VERSION, _RULE_PATH_BENEATH, _SCOPE_ABSTRACT_SOCKETS = 1, 1, 1
_AT_FDCWD, _OPEN_TREE_CLONE, _MOVE_MOUNT_F_EMPTY_PATH, _MNT_DETACH = -100, 1, 4, 2
_PR_SET_PDEATHSIG, _PR_CAPBSET_READ, _PR_CAPBSET_DROP, _PR_SET_NO_NEW_PRIVS = 1, 23, 24, 38
_PR_SET_DUMPABLE, _CAPABILITY_VERSION = 4, 0x20080522

_libc = ctypes.CDLL(None, use_errno=True)


def unshare(namespaces: int) -> None:
    """Move this process into new namespaces. It must not have started any threads."""
    _check(_libc.unshare(namespaces), "unshare")


def mount(source: str, target: str, flags: int, kind: str = "", options: str = "") -> None:
    """Call mount(2)."""
    paths = os.fsencode(source), os.fsencode(target)
    result = _libc.mount(*paths, kind.encode(), ctypes.c_ulong(flags), options.encode())
    _check(result, f"mount {target}")


def detach(target: str) -> None:
    """Unmount `target` lazily, if that is possible. Never raises."""
    _libc.umount2(os.fsencode(target), _MNT_DETACH)


def bind(source: str, target: str, flags: int) -> None:
    """Mount a file or directory at `target`, which is created if it is missing."""
    if not os.path.exists(target):
        os.makedirs(target if os.path.isdir(source) else os.path.dirname(target), exist_ok=True)
        if not os.path.isdir(source):
            os.close(os.open(target, os.O_CREAT | os.O_EXCL))
    mount(source, target, BIND)
    mount("none", target, REMOUNT | BIND | flags)


def clone_mount(path: str) -> int:
    """Return a descriptor with which `attach_mount` can mount a directory in another namespace."""
    flags = _OPEN_TREE_CLONE | os.O_CLOEXEC
    return _check(_libc.syscall(_OPEN_TREE, _AT_FDCWD, os.fsencode(path), flags), "open_tree")


def attach_mount(fd: int, target: str, flags: int) -> None:
    """Mount the result of `clone_mount` at a new directory."""
    os.mkdir(target)
    arguments = (fd, b"", _AT_FDCWD, os.fsencode(target), _MOVE_MOUNT_F_EMPTY_PATH)
    _check(_libc.syscall(_MOVE_MOUNT, *arguments), f"mount {target}")
    mount("none", target, PRIVATE_RECURSIVE)
    mount("none", target, REMOUNT | BIND | flags)


def copy_descriptor(pid: int, fd: int) -> int:
    """Return a new descriptor for a file that another process has open (pidfd_getfd(2))."""
    process = syscalls.pidfd_open(pid)
    try:
        return _check(_libc.syscall(_PIDFD_GETFD, process, fd, 0), "pidfd_getfd")
    finally:
        os.close(process)


def pivot_root(root: str) -> None:
    """Make a mount point the root and working directory, and detach all mounts outside it."""
    os.chdir(root)
    _check(_libc.pivot_root(b".", b"."), "pivot_root")
    _check(_libc.umount2(b".", _MNT_DETACH), "umount")
    os.chdir("/")


def read_landlock_abi() -> int:
    """Return the version of Landlock, or 0 if it is unavailable."""
    abi: int = _libc.syscall(_LANDLOCK_CREATE, None, ctypes.c_size_t(0), _LANDLOCK_VERSION)
    return max(abi, 0)


def restrict_files(rules: Mapping[str, int]) -> None:
    """Allow only the given access rights below each path, and set no_new_privs; see landlock(7).

    This also covers access through a directory descriptor from another process, or through
    /proc/PID of a process with the same user. If the kernel supports it, abstract Unix sockets,
    which belong to the network namespace, are hidden too.
    """
    abi = read_landlock_abi()
    handled = ALL_ACCESS & ~(REFER if abi < ABI_WITH_REFER else 0)
    handled &= ~(TRUNCATE if abi < ABI_WITH_TRUNCATE else 0)
    scopes = _SCOPE_ABSTRACT_SOCKETS if abi >= ABI_WITH_SCOPES else 0
    attributes = struct.pack("QQQ", handled, 0, scopes)
    size = ctypes.c_size_t(len(attributes))
    ruleset = _check(_libc.syscall(_LANDLOCK_CREATE, attributes, size, 0), "landlock")
    for path, access in rules.items():
        fd = os.open(path, os.O_PATH)
        if not stat.S_ISDIR(os.fstat(fd).st_mode):
            access &= EXECUTE | WRITE_FILE | READ_FILE | TRUNCATE
        rule = struct.pack("=Qi", access & handled, fd)
        _check(_libc.syscall(_LANDLOCK_ADD_RULE, ruleset, _RULE_PATH_BENEATH, rule, 0), "landlock")
        os.close(fd)
    _prctl(_PR_SET_NO_NEW_PRIVS, 1)
    _check(_libc.syscall(_LANDLOCK_RESTRICT, ruleset, 0), "landlock")
    os.close(ruleset)


def drop_privileges(uid: int | None, retained: Collection[int] = ()) -> None:
    """Switch to a user and group ID unless it is None, and retain only some capabilities.

    Only root can retain capabilities. The bounding set shrinks only with CAP_SETPCAP, but
    no_new_privs, which this also sets, rules out all other capabilities even without it.
    """
    header = ctypes.create_string_buffer(struct.pack("Ii", _CAPABILITY_VERSION, 0))
    sets = ctypes.create_string_buffer(24)
    _check(_libc.capget(header, sets), "capget")
    effective: int = struct.unpack_from("I", sets)[0]
    if effective & _to_mask((CAP_SETPCAP,)):
        for capability in set(range(64)).difference(retained):
            if _libc.prctl(_PR_CAPBSET_READ, ctypes.c_ulong(capability)) == 1:
                _prctl(_PR_CAPBSET_DROP, capability)
    if uid is not None:
        os.setgroups(())
        os.setresgid(uid, uid, uid)
        os.setresuid(uid, uid, uid)
    mask = effective & _to_mask(retained)
    _check(_libc.capset(header, struct.pack("6I", mask, mask, 0, 0, 0, 0)), "capset")
    _prctl(_PR_SET_NO_NEW_PRIVS, 1)


def die_with_parent() -> None:
    """Kill this process when its parent exits. Changing the user resets this."""
    _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


def deny_tracing() -> None:
    """Keep other processes of the same user from tracing this one, until it calls exec."""
    _prctl(_PR_SET_DUMPABLE, 0)


def _to_mask(capabilities: Iterable[int]) -> int:
    return sum(1 << capability for capability in set(capabilities))


def _prctl(option: int, value: int) -> None:
    _check(_libc.prctl(option, *map(ctypes.c_ulong, (value, 0, 0, 0))), "prctl")


def _check(result: int, action: str) -> int:
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, f"{action}: {os.strerror(number)}")
    return result
