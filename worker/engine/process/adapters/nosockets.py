"""Runs a command without access to other processes' Unix sockets.

Usage: `python -I -S FILE COMMAND...`

A process task can see the node's files, and a container may run as UID 0. If the process passed a
directory descriptor to the container, the container could open the node's files as root. Only Unix
sockets can carry descriptors, so the process is limited to connected socket pairs, regardless of
which file systems or network namespaces the two share.

This script runs before every process of such a task, so it keeps imports to a minimum and imports
nothing from Skep.
"""

import ctypes
import errno
import os
import signal
import sys

_EXIT_NOT_SET_UP = 125
_ALLOW, _ERRNO = 0x7FFF0000, 0x00050000
_MASKED_EQUAL = 7
_AF_UNIX, _SOCK_DGRAM, _SOCK_RAW = 1, 2, 3
# The kernel ignores the upper 32 bits of the family, and the type argument includes flags.
_FAMILY_BITS, _TYPE_BITS = 0xFFFFFFFF, 0xF
# Each entry is a system call, its errno, and the (argument, mask, value) conditions to deny.
_DENIED = (
    (b"socket", errno.EAFNOSUPPORT, ((0, _FAMILY_BITS, _AF_UNIX),)),
    # A datagram socket can send to any address, even if it is part of a pair.
    (b"socketpair", errno.EACCES, ((1, _TYPE_BITS, _SOCK_DGRAM),)),
    (b"socketpair", errno.EACCES, ((1, _TYPE_BITS, _SOCK_RAW),)),
    # io_uring operations, which include creating sockets, are not subject to seccomp.
    (b"io_uring_setup", errno.ENOSYS, ()),
    # Without a PID namespace, the process could take a socket from a container with the same UID.
    (b"pidfd_getfd", errno.ENOSYS, ()),
)


class _Comparison(ctypes.Structure):
    _fields_ = (
        ("argument", ctypes.c_uint),
        ("operator", ctypes.c_int),
        ("mask", ctypes.c_uint64),
        ("value", ctypes.c_uint64),
    )


def _load_filter() -> None:
    """Install the seccomp filter for this process and its descendants. Raises OSError on failure.

    System calls for other architectures, such as those of 32-bit binaries, kill the caller.
    """
    library = ctypes.CDLL("libseccomp.so.2")
    library.seccomp_init.restype = ctypes.c_void_p
    context = ctypes.c_void_p(library.seccomp_init(_ALLOW))
    for name, error, conditions in _DENIED:
        comparisons = (_Comparison * len(conditions))(
            *(_Comparison(index, _MASKED_EQUAL, mask, value) for index, mask, value in conditions)
        )
        number = library.seccomp_syscall_resolve_name(name)
        add = library.seccomp_rule_add_array
        _check(add(context, _ERRNO | error, number, len(conditions), comparisons))
    _check(library.seccomp_load(context))


def _check(result: int) -> None:
    if result < 0:
        raise OSError(-result, os.strerror(-result))


def main() -> None:
    """Exec the command with an empty environment, or exit with code 125 if setup fails."""
    try:
        _load_filter()
    except OSError as error:
        reason = (
            "a deployer's process requires seccomp and libseccomp2 on a node that runs containers"
        )
        print(f"{reason}: {error}", file=sys.stderr)
        sys.exit(_EXIT_NOT_SET_UP)
    # Python ignores these signals, and the command would inherit that.
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    signal.signal(signal.SIGXFSZ, signal.SIG_DFL)
    os.execve(sys.argv[1], sys.argv[1:], {})


if __name__ == "__main__":
    main()
