"""The files and threads that a store of retained logs uses.

`Env.disk` is not suitable: its one thread also writes the agent's state, which must not wait for
compression or a search.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol, TypeVar

T = TypeVar("T")


class OpenFile(Protocol):
    """A file that stays readable if it is replaced or removed."""

    size: int

    def read(self, offset: int, size: int) -> bytes:
        """Read `size` bytes at `offset`, or fewer at the end."""

    def close(self) -> None:
        """Close the file."""


class Draft(Protocol):
    """A file that is not visible until it is committed."""

    def append(self, data: bytes) -> None:
        """Append data."""

    async def commit(self) -> None:
        """Replace the file of the same name, atomically and durably."""

    def discard(self) -> None:
        """Free the draft's space, unless it was committed. Idempotent, and does not fail."""


class LogFiles(Protocol):
    """A flat, private directory.

    Any method may raise OSError. Synchronous methods other than `exists` block, and are called
    through `run` or `search`.
    """

    def exists(self) -> bool:
        """Return whether a file may ever have been created."""

    async def run(self, work: Callable[[], T]) -> T:
        """Call a function in the thread that writes, after all earlier calls."""

    async def search(self, work: Callable[[], T]) -> T:
        """Call a function in the thread that searches."""

    async def room_bytes(self) -> int:
        """Return how much can be written before the disk is under pressure. May be negative."""

    def recover(self) -> list[str]:
        """Remove the drafts of earlier processes, and return the names of the files."""

    def open(self, name: str) -> OpenFile:
        """Open a file for reading."""

    def create(self, name: str) -> Draft:
        """Start a file. A name has at most one draft at a time."""

    def remove(self, name: str) -> None:
        """Remove a file, if it exists."""
