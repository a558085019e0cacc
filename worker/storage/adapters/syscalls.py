"""The seccomp allowlist for sandboxed processes, enforced with libseccomp.

GlusterFS needs CAP_SYS_ADMIN for `trusted.*` attributes. That capability would also allow mounts,
namespaces, BPF, file system ioctls and forged device events, so only the listed system calls are
allowed.
"""

from __future__ import annotations

import ctypes
import errno
import os
import socket
import termios

FUSE_DEV_IOC_CLONE = 0x8004E500

# System calls that do not exist on an architecture are skipped.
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
_ALLOW, _ERRNO = 0x7FFF0000, 0x00050000
_MASKED_EQUAL, _ALL_BITS = 7, 0xFFFFFFFF
_NAMESPACE_FLAGS = 0x7E020000
_PR_SET_NAME = 15
# madvise values of 32 and above are privileged.
_PRIVILEGED_ADVICE = 0xFFFFFFE0
_IOCTLS = (termios.FIONREAD, termios.FIONBIO, termios.FIOCLEX, FUSE_DEV_IOC_CLONE)
# Each entry is a system call and the (argument, mask, value) conditions under which it is allowed.
_CONDITIONAL = (
    ("clone", ((0, _NAMESPACE_FLAGS, 0),)),
    ("prctl", ((0, _ALL_BITS, _PR_SET_NAME),)),
    ("madvise", ((2, _PRIVILEGED_ADVICE, 0),)),
    *(("ioctl", ((1, _ALL_BITS, request),)) for request in _IOCTLS),
    *(
        ("socket", ((0, _ALL_BITS, family),))
        for family in (socket.AF_UNIX, socket.AF_INET, socket.AF_INET6)
    ),
    ("socket", ((0, _ALL_BITS, socket.AF_NETLINK), (2, _ALL_BITS, socket.NETLINK_ROUTE))),
)


class _Comparison(ctypes.Structure):
    _fields_ = (
        ("argument", ctypes.c_uint),
        ("operator", ctypes.c_int),
        ("mask", ctypes.c_uint64),
        ("value", ctypes.c_uint64),
    )


class SyscallFilter:
    """The seccomp filter.

    Create it while the host's libraries are still visible. Raises OSError on failure.
    """

    def __init__(self) -> None:
        self._library = ctypes.CDLL("libseccomp.so.2")
        self._library.seccomp_init.restype = ctypes.c_void_p
        # With ENOSYS, libraries fall back to older calls, such as from clone3 to clone.
        self._context = ctypes.c_void_p(self._library.seccomp_init(_ERRNO | errno.ENOSYS))
        for name in _ALLOWED.split():
            self._add(_ALLOW, name, ())
        for name, conditions in _CONDITIONAL:
            self._add(_ALLOW, name, conditions)
        # GlusterFS's client runs its mount helper only after this error.
        self._add(_ERRNO | errno.EPERM, "mount", ())

    def load(self) -> None:
        """Apply the filter to this process and its descendants, and set no_new_privs."""
        _check(self._library.seccomp_load(self._context))

    def _add(self, action: int, name: str, conditions: tuple[tuple[int, int, int], ...]) -> None:
        number = self._library.seccomp_syscall_resolve_name(name.encode())
        if number < 0:
            return
        comparisons = (_Comparison * len(conditions))(
            *(
                _Comparison(argument, _MASKED_EQUAL, mask, value)
                for argument, mask, value in conditions
            )
        )
        add = self._library.seccomp_rule_add_array
        _check(add(self._context, ctypes.c_uint32(action), number, len(conditions), comparisons))


def _check(result: int) -> None:
    if result < 0:
        raise OSError(-result, f"seccomp: {os.strerror(-result)}")
