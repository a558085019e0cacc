"""Seccomp allowlists, enforced with libseccomp."""

from __future__ import annotations

import ctypes
import errno
import os

ALL_BITS = 0xFFFFFFFF
_ALLOW, _ERRNO = 0x7FFF0000, 0x00050000
_MASKED_EQUAL = 7
_NAMESPACE_FLAGS, _CLONE_THREAD = 0x7E020000, 0x10000
_PR_SET_NAME = 15
# madvise values of 32 and above are privileged.
_PRIVILEGED_ADVICE = 0xFFFFFFE0

Condition = tuple[int, int, int]
"""The index of an argument, a mask, and the value that the masked argument must have."""


class _Comparison(ctypes.Structure):
    _fields_ = (
        ("argument", ctypes.c_uint),
        ("operator", ctypes.c_int),
        ("mask", ctypes.c_uint64),
        ("value", ctypes.c_uint64),
    )


class SyscallFilter:
    """An allowlist that starts with the unprivileged forms of clone, madvise and prctl.

    Create it while the host's libraries are still visible. System calls that do not exist on an
    architecture are skipped. With `threads_only`, clone cannot create processes. All methods raise
    OSError on failure.
    """

    def __init__(self, *, threads_only: bool = False) -> None:
        self._library = ctypes.CDLL("libseccomp.so.2")
        self._library.seccomp_init.restype = ctypes.c_void_p
        # With ENOSYS, libraries fall back to older calls, such as from clone3 to clone.
        self._context = ctypes.c_void_p(self._library.seccomp_init(_ERRNO | errno.ENOSYS))
        required = _CLONE_THREAD if threads_only else 0
        self.allow("clone", (0, _NAMESPACE_FLAGS | required, required))
        self.allow("madvise", (2, _PRIVILEGED_ADVICE, 0))
        self.allow("prctl", (0, ALL_BITS, _PR_SET_NAME))

    def allow(self, names: str, *conditions: Condition) -> None:
        """Allow system calls, whose names are separated by spaces, if all conditions hold."""
        self._add(_ALLOW, names, conditions)

    def skip(self, names: str, error: int) -> None:
        """Make system calls do nothing, and fail with an errno, or succeed if it is 0."""
        self._add(_ERRNO | error, names, ())

    def load(self) -> None:
        """Apply the filter to this process and its descendants, and set no_new_privs."""
        _check(self._library.seccomp_load(self._context))

    def _add(self, action: int, names: str, conditions: tuple[Condition, ...]) -> None:
        comparisons = (_Comparison * len(conditions))(
            *(_Comparison(index, _MASKED_EQUAL, mask, value) for index, mask, value in conditions)
        )
        add, code = self._library.seccomp_rule_add_array, ctypes.c_uint32(action)
        for name in names.split():
            if (number := self._library.seccomp_syscall_resolve_name(name.encode())) >= 0:
                _check(add(self._context, code, number, len(conditions), comparisons))


def _check(result: int) -> None:
    if result < 0:
        raise OSError(-result, f"seccomp: {os.strerror(-result)}")
