"""Runs a command that cannot reach other programs' Unix sockets: `python -I -S FILE COMMAND...`.

A process sees the node's files, and a container may have user ID 0. If the process passed it the
descriptor of a directory, the container could open the node's files as root. Only Unix sockets
carry descriptors, so the process gets none but connected pairs, whatever file systems or network
namespaces the two share.

It runs before each program of such a task, so it imports as little as possible, and nothing of
Skep."""

import ctypes
import errno
import os
import signal
import sys

_EXIT_NOT_SET_UP = 125
_ALLOW, _ERRNO = 0x7FFF0000, 0x00050000
_MASKED_EQUAL = 7
_AF_UNIX, _SOCK_DGRAM, _SOCK_RAW = 1, 2, 3
# The kernel ignores the upper half of a family, and a type has flags.
_FAMILY_BITS, _TYPE_BITS = 0xFFFFFFFF, 0xF
# A call, its error, and the (argument, mask, value) for which it fails.
_DENIED = (
    (b"socket", errno.EAFNOSUPPORT, ((0, _FAMILY_BITS, _AF_UNIX),)),
    # A datagram socket can send to any address, even if it is one of a pair.
    (b"socketpair", errno.EACCES, ((1, _TYPE_BITS, _SOCK_DGRAM),)),
    (b"socketpair", errno.EACCES, ((1, _TYPE_BITS, _SOCK_RAW),)),
    # Its operations, which include creating sockets, are not filtered.
    (b"io_uring_setup", errno.ENOSYS, ()),
    # Without a PID namespace, it could take a socket from a container that has its user ID.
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
    """Filter this process and its descendants. System calls of other architectures, such as those
    of 32-bit programs, kill the caller. Raises OSError."""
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
    """Become the command, with an empty environment, or exit with 125."""
    try:
        _load_filter()
    except OSError as error:
        why = "on a node with containers, a deployer's process needs seccomp and libseccomp2"
        print(f"{why}: {error}", file=sys.stderr)
        sys.exit(_EXIT_NOT_SET_UP)
    # Python ignores them, which the command would inherit.
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    signal.signal(signal.SIGXFSZ, signal.SIG_DFL)
    os.execve(sys.argv[1], sys.argv[1:], {})


if __name__ == "__main__":
    main()
