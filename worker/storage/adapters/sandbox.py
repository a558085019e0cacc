"""Runs an untrusted command in a sandbox: `python -m ...sandbox SETTINGS COMMAND...`.

SETTINGS is a `Sandbox` encoded as a JSON list. The command, which other nodes may control, sees the
host's binaries and libraries read-only, plus the directories it is given. It cannot execute files
or open devices in those directories, but it can execute what it writes to its standard streams if
they are files. It shares the host's network, but not its processes, IPC objects or file system
sockets. It runs as PID 1 of a new namespace and as a child of this process, which must start as
root. This module keeps its imports small because every GlusterFS command goes through it.
"""

from __future__ import annotations

import errno
import json
import os
import signal
import socket
import stat
import sys
import termios
from collections.abc import Mapping
from typing import NamedTuple

from skep.runtime.confinement import kernel
from skep.runtime.confinement.kernel import BIND, INERT, NODEV, NOSUID, RDONLY, REMOUNT, mount
from skep.runtime.confinement.seccomp import ALL_BITS, SyscallFilter

EXIT_NOT_CONFINED = 125
PATH = "/usr/sbin:/usr/bin:/sbin:/bin"

# The new root is assembled here, in a private mount namespace.
_ROOT = "/mnt"
_SYSTEM = ("/usr", "/bin", "/sbin", "/lib", "/lib64")
_RESERVED_PORTS = "net/ipv4/ip_local_reserved_ports"
_DEVICES = {"null": (1, 3), "zero": (1, 5), "random": (1, 8), "urandom": (1, 9), "fuse": (10, 229)}
# These manage all users' files, including their `trusted.*` attributes.
_CAPABILITIES = (
    *(kernel.CAP_CHOWN, kernel.CAP_DAC_OVERRIDE, kernel.CAP_FOWNER, kernel.CAP_FSETID),
    *(kernel.CAP_MKNOD, kernel.CAP_SYS_ADMIN),
)

FUSE_DEV_IOC_CLONE = 0x8004E500

_ALLOWED = """
    accept accept4 access alarm arch_prctl bind brk capget chdir chmod chown clock_getres
    clock_gettime clock_nanosleep close close_range connect copy_file_range creat dup dup2 dup3
    epoll_create epoll_create1 epoll_ctl epoll_pwait epoll_wait eventfd2 execve exit exit_group
    faccessat faccessat2 fadvise64 fallocate fchdir fchmod fchmodat fchown fchownat fcntl fdatasync
    fgetxattr flistxattr flock fork fremovexattr fsetxattr fstat fstatfs fsync ftruncate futex
    futimesat getcpu getcwd getdents getdents64 getegid geteuid getgid getgroups getpeername getpgid
    getpgrp getpid getppid getpriority getrandom getresgid getresuid getrlimit getrusage getsid
    getsockname getsockopt gettid gettimeofday getuid getxattr kill lchown lgetxattr link linkat
    listen listxattr llistxattr lremovexattr lseek lsetxattr lstat membarrier mkdir mkdirat mknod
    mknodat mlock mmap mprotect mremap msync munlock munmap nanosleep newfstatat open openat pause
    pipe pipe2 poll ppoll pread64 preadv preadv2 prlimit64 pselect6 pwrite64 pwritev pwritev2 read
    readlink readlinkat readv recvfrom recvmmsg recvmsg removexattr rename renameat renameat2
    restart_syscall rmdir rseq rt_sigaction rt_sigpending rt_sigprocmask rt_sigqueueinfo
    rt_sigreturn rt_sigsuspend rt_sigtimedwait sched_get_priority_max sched_get_priority_min
    sched_getaffinity sched_getparam sched_getscheduler sched_setaffinity sched_yield select
    sendfile sendmmsg sendmsg sendto set_robust_list set_tid_address setitimer setpgid setrlimit
    setsid setsockopt setxattr shutdown sigaltstack socketpair stat statfs statx symlink symlinkat
    sync_file_range syncfs sysinfo tgkill time timerfd_create timerfd_settime times truncate umask
    uname unlink unlinkat utime utimensat utimes vfork wait4 waitid write writev
"""
_IOCTLS = (termios.FIONREAD, termios.FIONBIO, termios.FIOCLEX, FUSE_DEV_IOC_CLONE)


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
        syscalls = _create_filter()
        kernel.unshare(kernel.NEW_MOUNTS | kernel.NEW_IPC | kernel.NEW_UTS)
        mount("none", "/", kernel.PRIVATE_RECURSIVE)
        os.umask(0o022)
        _build_root(sandbox)
        if sandbox.sees_processes:
            _mount_proc()
        kernel.unshare(kernel.NEW_PIDS)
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
    kernel.pivot_root(_ROOT)
    if kernel.read_landlock_abi() < kernel.ABI_WITH_REFER:
        raise OSError("Landlock is missing or disabled (requires Linux 5.19 or later)")
    kernel.restrict_files({"/": kernel.ALL_ACCESS})
    kernel.drop_privileges(sandbox.uid, _CAPABILITIES if sandbox.uid == 0 else ())
    kernel.die_with_parent()
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)


def _mount_proc() -> None:
    """Mount /proc for the caller's PID namespace, and hide everything but the process entries.

    GlusterFS also needs to read cpuinfo and the reserved ports, and to write its thread names.
    """
    mount("proc", f"{_ROOT}/proc", INERT, "proc")
    for entry in list(os.scandir(f"{_ROOT}/proc")):
        if entry.name == "cpuinfo":
            _bind(entry.path, "/proc/cpuinfo", INERT | RDONLY)
        elif entry.name == "sys":
            mount(f"{_ROOT}/settings", entry.path, BIND)
        elif not entry.name.isdecimal() and not entry.is_symlink():
            mount(_ROOT + ("/empty" if entry.is_dir() else "/dev/null"), entry.path, BIND)


def _build_root(sandbox: Sandbox) -> None:
    # Open these first, because they may be under _ROOT.
    directories = [
        (target, os.open(source, os.O_PATH | os.O_DIRECTORY), flags)
        for sources, flags in ((sandbox.writable, INERT), (sandbox.readable, INERT | RDONLY))
        for target, source in sources.items()
    ]
    mount("skep", _ROOT, NOSUID, "tmpfs", "mode=755")
    for path in _SYSTEM:
        if os.path.islink(path):
            os.symlink(os.readlink(path), _ROOT + path)
        elif os.path.isdir(path):
            _bind(path, path, RDONLY | NOSUID | NODEV)
    for path in ("/dev", "/proc", "/tmp", "/run", "/var", "/mnt", "/empty"):
        os.mkdir(_ROOT + path)
    # Hide /usr/local, where admins may keep configuration.
    if os.path.isdir("/usr/local"):
        _bind(f"{_ROOT}/empty", "/usr/local", INERT | RDONLY)
    os.symlink("/run", f"{_ROOT}/var/run")
    for name, numbers in _DEVICES.items():
        os.mknod(f"{_ROOT}/dev/{name}", stat.S_IFCHR, os.makedev(*numbers))
        os.chmod(f"{_ROOT}/dev/{name}", 0o666)
    for path in ("/tmp", "/run"):
        mount("skep", _ROOT + path, INERT, "tmpfs", "mode=1777,size=64m")
    with open(f"/proc/sys/{_RESERVED_PORTS}") as ports:
        files = {f"/settings/{_RESERVED_PORTS}": ports.read(), **sandbox.files}
    for number, (path, text) in enumerate(files.items()):
        _add_file(path, text, f"/file-{number}")
    # Mount these last, so that root never operates in a directory that the command has written to.
    for target, fd, flags in directories:
        _bind(f"/proc/self/fd/{fd}", target, flags)
        os.close(fd)
    mount("none", _ROOT, REMOUNT | BIND | RDONLY | NOSUID)


def _add_file(path: str, text: str, spare_path: str) -> None:
    is_hiding = os.path.exists(_ROOT + path)
    written = _ROOT + (spare_path if is_hiding else path)
    os.makedirs(os.path.dirname(written), exist_ok=True)
    with open(os.open(written, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o755), "wb") as file:
        file.write(os.fsencode(text))
    if is_hiding:
        _bind(written, path, RDONLY | NOSUID | NODEV)


def _bind(source: str, target: str, flags: int) -> None:
    kernel.bind(source, _ROOT + target, flags)


def _create_filter() -> SyscallFilter:
    """Return the seccomp allowlist, which is not loaded yet. Raises OSError on failure.

    GlusterFS needs CAP_SYS_ADMIN for `trusted.*` attributes. That capability would also allow
    mounts, namespaces, BPF, file system ioctls and forged device events, so only the listed system
    calls are allowed.
    """
    syscalls = SyscallFilter()
    syscalls.allow(_ALLOWED)
    for request in _IOCTLS:
        syscalls.allow("ioctl", (1, ALL_BITS, request))
    for family in (socket.AF_UNIX, socket.AF_INET, socket.AF_INET6):
        syscalls.allow("socket", (0, ALL_BITS, family))
    syscalls.allow("socket", (0, ALL_BITS, socket.AF_NETLINK), (2, ALL_BITS, socket.NETLINK_ROUTE))
    # GlusterFS's client runs its mount helper only after this error.
    syscalls.skip("mount", errno.EPERM)
    return syscalls


if __name__ == "__main__":
    main()
