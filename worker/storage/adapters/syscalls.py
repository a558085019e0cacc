"""The seccomp allowlist for GlusterFS.

GlusterFS needs CAP_SYS_ADMIN for `trusted.*` attributes. That capability would also allow mounts,
namespaces, BPF, file system ioctls and forged device events, so only the listed system calls are
allowed.
"""

from __future__ import annotations

import errno
import socket
import termios

from skep.runtime.confinement.seccomp import ALL_BITS, SyscallFilter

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


def create_filter() -> SyscallFilter:
    """Return the filter, which is not loaded yet. Raises OSError on failure."""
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
