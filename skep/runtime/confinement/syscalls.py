"""The system calls that a confined tool may make.

The allowlist is what keeps a tool's capabilities within its volume. It has no open_by_handle_at
(CAP_DAC_READ_SEARCH), and no mounts, namespaces, BPF or file system ioctls (CAP_SYS_ADMIN). It also
closes what Landlock leaves open between processes of one user: Unix sockets, signals, resource
limits, keyrings, and changes to the metadata of files.
"""

from __future__ import annotations

import fcntl
import os
import termios

from skep.runtime.confinement.grant import Grant
from skep.runtime.confinement.seccomp import ALL_BITS, SyscallFilter

_BASIC = """
    access alarm arch_prctl brk capget chdir clock_getres clock_gettime clock_nanosleep close
    close_range dup dup2 dup3 epoll_create epoll_create1 epoll_ctl epoll_pwait epoll_pwait2
    epoll_wait eventfd2 exit exit_group faccessat faccessat2 fadvise64 fchdir fdatasync fstat
    fstatfs fsync futex getcpu getcwd getdents getdents64 getegid geteuid getgid getgroups
    getpeername getpgrp getpid getppid getrandom getresgid getresuid getrlimit getrusage getsockname
    getsockopt gettid gettimeofday getuid lseek lstat mmap mprotect mremap msync munmap nanosleep
    newfstatat pause pipe pipe2 poll ppoll pread64 preadv pselect6 pwrite64 pwritev read readlink
    readlinkat readv recvfrom recvmsg restart_syscall rseq rt_sigaction rt_sigpending rt_sigprocmask
    rt_sigreturn rt_sigsuspend rt_sigtimedwait sched_getaffinity sched_yield select sendfile sendto
    set_robust_list set_tid_address setitimer setrlimit setsockopt shutdown sigaltstack splice stat
    statfs statx sysinfo time timer_create timer_delete timer_settime timerfd_create timerfd_settime
    times umask uname wait4 waitid write writev
"""
_PROCESSES_AND_FILES = """
    copy_file_range creat execve fallocate flock fork ftruncate mkdir mkdirat rename renameat
    renameat2 rmdir unlink unlinkat vfork
"""
_READING = "fgetxattr flistxattr getxattr lgetxattr listxattr llistxattr"
_TIMES = "futimesat utime utimensat utimes"
_WRITING = """
    chmod chown fchmod fchmodat fchmodat2 fchown fchownat fremovexattr fsetxattr lchown link linkat
    lremovexattr lsetxattr mknod mknodat removexattr setxattr symlink symlinkat syncfs truncate
"""
_IOCTLS = (termios.FIONREAD, termios.FIONBIO, termios.FIOCLEX)
# Other commands can make the kernel signal another process.
_FCNTLS = (
    *(fcntl.F_DUPFD, fcntl.F_DUPFD_CLOEXEC),
    *(fcntl.F_GETFD, fcntl.F_SETFD, fcntl.F_GETFL, fcntl.F_SETFL),
)
# Importing `socket` for these would delay every command.
_AF_UNIX, _AF_INET, _AF_INET6, _SOCK_STREAM, _SOCK_DGRAM, _TYPE_BITS = 1, 2, 10, 1, 2, 0xF
_IPPROTO_TCP, _IPPROTO_UDP = 6, 17


def allow_syscalls(syscalls: SyscallFilter, grant: Grant, *, is_alone: bool) -> None:
    """Add the system calls that a grant needs, for the calling process.

    `is_alone` means that it has separate mount, PID and network namespaces.
    """
    _allow_basic(syscalls)
    syscalls.allow(_PROCESSES_AND_FILES)
    # A fourth access mode needs no rights from Landlock, but can truncate a file before Linux 6.2.
    for mode in (os.O_RDONLY, os.O_WRONLY, os.O_RDWR):
        syscalls.allow("open", (1, os.O_ACCMODE, mode))
        syscalls.allow("openat", (2, os.O_ACCMODE, mode))
    if is_alone:
        syscalls.allow("getpgid getsid kill openat2 setpgid setsid tgkill")
    else:
        # Go's threads signal each other.
        syscalls.allow("tgkill", (0, ALL_BITS, os.getpid()))
    if grant.has_volume:
        syscalls.allow(_READING)
    if grant.writes_volume:
        syscalls.allow(f"{_WRITING} {_TIMES}")
    else:
        # restic does not use its cache if it cannot update the directory's timestamp.
        syscalls.skip(_TIMES, 0)
    if grant.network:
        _allow_connections(syscalls)


def allow_interpreter_syscalls(syscalls: SyscallFilter) -> None:
    """Add the system calls with which Python imports modules and connects to servers."""
    _allow_basic(syscalls)
    changes = os.O_ACCMODE | os.O_CREAT | os.O_TRUNC
    syscalls.allow("open", (1, changes, os.O_RDONLY))
    syscalls.allow("openat", (2, changes, os.O_RDONLY))
    # abort(3) signals its own thread.
    syscalls.allow("tgkill", (0, ALL_BITS, os.getpid()))
    _allow_connections(syscalls)


def _allow_basic(syscalls: SyscallFilter) -> None:
    syscalls.allow(_BASIC)
    syscalls.allow("prlimit64", (0, ALL_BITS, 0))
    for request in _IOCTLS:
        syscalls.allow("ioctl", (1, ALL_BITS, request))
    for command in _FCNTLS:
        syscalls.allow("fcntl", (1, ALL_BITS, command))
    # A datagram socket can send to any address, even if it is part of a pair.
    syscalls.allow("socketpair", (0, ALL_BITS, _AF_UNIX), (1, _TYPE_BITS, _SOCK_STREAM))


def _allow_connections(syscalls: SyscallFilter) -> None:
    """Without bind and listen, a tool cannot take over or join the ports of other processes."""
    syscalls.allow("connect sendmmsg sendmsg")
    for family in (_AF_INET, _AF_INET6):
        for kind, protocol in ((_SOCK_STREAM, _IPPROTO_TCP), (_SOCK_DGRAM, _IPPROTO_UDP)):
            for number in (0, protocol):
                conditions = (0, ALL_BITS, family), (1, _TYPE_BITS, kind), (2, ALL_BITS, number)
                syscalls.allow("socket", *conditions)
