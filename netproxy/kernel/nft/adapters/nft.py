"""Transactions of nftables, by libnftables: no process is started, and no output parsed but JSON.

All functions block and work on the namespace that the calling thread is in. A transaction waits
some 16 ms for the kernel, whatever its size. Only one runs at a time: the library may have a
context per thread, but it looks names up with functions whose buffers the whole process shares
(strtok, getprotobyname), and two threads at once end in wrong rules or a crash.
"""

from __future__ import annotations

import ctypes
import os
import re
import threading
from collections.abc import Callable, Iterable

from skep.errors import Rejected, Retryable
from skep.netproxy.kernel.nft.core import docker
from skep.netproxy.kernel.nft.core.reader import (
    DropsForwarded,
    Listing,
    read_forward_drops,
    read_listing,
)

LIBRARY = "libnftables.so.1"
# Flags of nft_ctx_output_set_flags.
_JSON, _NUMERIC_PROTOCOLS, _TERSE = 1 << 4, 1 << 7, 1 << 11
_POSITION = re.compile(r"\S+:(\d+):\d+")
_LOCK = threading.Lock()
# Characters of an error, and of the line that it is in: a line may list thousands of elements.
ERROR_LIMIT = 500


class NftFailed(Retryable):
    """The kernel or libnftables refused a transaction, and did nothing of it.

    `line` is the offending line, "" if it is unknown.
    """

    def __init__(self, message: str, line: str = "") -> None:
        super().__init__(f"{message} (in {line!r})" if line else message)
        self.line = line


class Nft:
    """The library. Raises Rejected if it is missing."""

    def __init__(self, library: str = LIBRARY) -> None:
        try:
            self._library = ctypes.CDLL(library)
        except OSError as error:
            raise Rejected(
                f"{library} can't be loaded ({error}); install it: apt-get install libnftables1"
            ) from None
        self._library.nft_ctx_new.restype = ctypes.c_void_p
        self._library.nft_ctx_get_output_buffer.restype = ctypes.c_char_p
        self._library.nft_ctx_get_error_buffer.restype = ctypes.c_char_p

    def run(self, script: str, *, is_terse: bool = False) -> str:
        """Run all commands of the script, or none; returns their output as JSON, if `is_terse`
        without the elements of sets. Raises NftFailed."""
        library = self._library
        with _LOCK:
            # A context has a socket, which belongs to this thread's namespace: none is kept.
            context = ctypes.c_void_p(library.nft_ctx_new(0))
            if not context:
                raise NftFailed("libnftables has no room for a context")
            try:
                library.nft_ctx_buffer_output(context)
                library.nft_ctx_buffer_error(context)
                flags = _JSON | _NUMERIC_PROTOCOLS | (_TERSE if is_terse else 0)
                library.nft_ctx_output_set_flags(context, flags)
                if self._run_file(context, script) != 0:
                    errors = library.nft_ctx_get_error_buffer(context) or b""
                    raise _failure(errors.decode(errors="replace"), script)
                return str((library.nft_ctx_get_output_buffer(context) or b"").decode())
            finally:
                library.nft_ctx_free(context)

    def read(self, table: str) -> Listing | None:
        """The content of an IPv4 table; None if there is none. Raises NftFailed."""
        text = self._list(f"table ip {table}")
        return None if text is None else read_listing(text)

    def read_counters(self, table: str) -> Listing | None:
        """The same of a table's counters alone."""
        text = self._list(f"counters table ip {table}")
        return None if text is None else read_listing(text)

    def forward_drops(self, interface: str) -> tuple[DropsForwarded, ...]:
        """The chains that drop forwarded packets by default, in tables without rules about
        `interface`. Raises NftFailed."""
        return tuple(
            drop
            for drop in read_forward_drops(self.run("list chains"))
            if f'"{interface}"' not in (self._list(f"table {drop.family} {drop.table}") or "")
        )

    def pass_docker(self, interfaces: Iterable[str]) -> None:
        """Have Docker's firewall, if there is one, accept what is forwarded from or to these
        interfaces. Raises NftFailed."""
        self._change_docker(docker.passing, interfaces)

    def leave_docker(self, interfaces: Iterable[str]) -> None:
        """Undo that. Raises NftFailed."""
        self._change_docker(docker.removing, interfaces)

    def _change_docker(
        self, change: Callable[[str, Iterable[str]], str], interfaces: Iterable[str]
    ) -> None:
        text = self._list(f"chain {docker.CHAIN}")
        if text is not None and (script := change(text, interfaces)):
            self.run(script)

    def has(self, table: str) -> bool:
        """Whether there is such an IPv4 table. Raises NftFailed."""
        return self._list(f"counters table ip {table}") is not None

    def delete(self, table: str) -> None:
        """Delete an IPv4 table with all that is in it; idempotent. Raises NftFailed."""
        if self.has(table):
            self.run(f"delete table ip {table}")

    def _run_file(self, context: ctypes.c_void_p, script: str) -> int:
        """Run a file in memory: for text in a buffer, libnftables doesn't report the line."""
        fd = os.memfd_create("skep.nft", os.MFD_CLOEXEC)
        with open(fd, "wb") as file:
            file.write(script.encode())
            file.flush()
            path = f"/proc/self/fd/{fd}".encode()
            return int(self._library.nft_run_cmd_from_filename(context, path))

    def _list(self, what: str) -> str | None:
        try:
            return self.run(f"list {what}")
        except NftFailed as error:
            if "No such file or directory" in str(error):
                return None
            raise


def _failure(text: str, script: str) -> NftFailed:
    """From libnftables' output: the position, the error, the line, and a pointer below it."""
    first = text.partition("\n")[0][:ERROR_LIMIT]
    reason = first.partition("Error: ")[2] or first or "failed without a reason"
    position = _POSITION.match(first)
    lines = script.splitlines()
    if position is None or not 0 < int(position[1]) <= len(lines):
        return NftFailed(f"nftables: {reason}")
    return NftFailed(f"nftables: {reason}", lines[int(position[1]) - 1].strip()[:ERROR_LIMIT])
