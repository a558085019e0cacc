"""Per-namespace state caching and error handling."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Generic, TypeVar

from skep.netproxy.kernel.nft.adapters.nft import NftFailed

T = TypeVar("T")

# Errors that affect only one namespace. They are reported, and the operation is retried.
NAMESPACE_ERRORS = (NftFailed, OSError)


class NamespaceCache(Generic[T]):
    """A per-namespace cache. An entry is invalidated when its namespace is replaced."""

    def __init__(self) -> None:
        self._values: dict[str, tuple[tuple[int, int, int], T]] = {}

    def get(self, namespace: str) -> T | None:
        """Return the cached value, or None. Raises OSError if the namespace does not exist."""
        current = _identity(namespace)
        identity, value = self._values.get(namespace, (None, None))
        return value if identity == current else None

    def set(self, namespace: str, value: T) -> None:
        """Cache a value. Raises OSError if the namespace does not exist."""
        self._values[namespace] = (_identity(namespace), value)

    def forget(self, namespace: str) -> None:
        """Evict the value for one namespace. Idempotent."""
        self._values.pop(namespace, None)

    def forget_all(self) -> None:
        """Evict all values."""
        self._values.clear()

    def names(self) -> tuple[str, ...]:
        """Return the paths of the namespaces that have a cached value."""
        return tuple(self._values)


def _identity(namespace: str) -> tuple[int, int, int]:
    """Return an identity that distinguishes a namespace from an earlier one at the same path.

    The kernel reuses inode numbers, but only several milliseconds after a namespace is destroyed,
    so the timestamps differ.
    """
    stat = os.stat(namespace)
    return stat.st_dev, stat.st_ino, stat.st_ctime_ns


def attempt(subject: str, work: Callable[[], object]) -> tuple[str, ...]:
    """Run `work` and return an error message, prefixed with `subject`, if it fails."""
    try:
        work()
    except NAMESPACE_ERRORS as error:
        return (f"{subject}: {error}",)
    return ()
