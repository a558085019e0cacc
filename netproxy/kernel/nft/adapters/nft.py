"""nftables transactions through libnftables, without subprocesses and with JSON output only.

All functions block and operate on the calling thread's network namespace. A transaction waits about
16 ms for the kernel, regardless of its size. Transactions are serialized. Even with a context per
thread, the library resolves names using functions that are not thread-safe (strtok,
getprotobyname), so concurrent calls produce wrong rules or crash.
"""

from __future__ import annotations

import ctypes
import re
import threading
from collections.abc import Callable, Iterable

from skep.errors import Rejected, Retryable
from skep.netproxy.kernel.nft.core import docker
from skep.netproxy.kernel.nft.core.reader import (
    DropChain,
    Listing,
    read_forward_drops,
    read_listing,
)
from skep.runtime import syscalls

LIBRARY = "libnftables.so.1"
# Flags of nft_ctx_output_set_flags.
_JSON, _NUMERIC_PROTOCOLS = 1 << 4, 1 << 7
_POSITION = re.compile(r"\S+:(\d+):\d+")
_LOCK = threading.Lock()
# Maximum length of an error message and of the line it quotes. A line can list thousands of
# elements.
ERROR_LIMIT = 500


class NftFailed(Retryable):
    """The kernel or libnftables rejected a transaction, and none of it was applied.

    `line` is the offending line, or "" if unknown.
    """

    def __init__(self, message: str, line: str = "") -> None:
        super().__init__(f"{message} (in {line!r})" if line else message)
        self.line = line


class Nft:
    """A wrapper for libnftables. Raises Rejected if the library is not installed."""

    def __init__(self, library: str = LIBRARY) -> None:
        try:
            self._library = ctypes.CDLL(library)
        except OSError as error:
            raise Rejected(
                f"failed to load {library} ({error}); install it with: apt-get install libnftables1"
            ) from None
        self._library.nft_ctx_new.restype = ctypes.c_void_p
        self._library.nft_ctx_get_output_buffer.restype = ctypes.c_char_p
        self._library.nft_ctx_get_error_buffer.restype = ctypes.c_char_p

    def run(self, script: str) -> str:
        """Run a script atomically and return its output as JSON.

        Raises NftFailed.
        """
        library = self._library
        with _LOCK:
            # Contexts are not reused, because each has a socket bound to the creating thread's
            # namespace.
            context = ctypes.c_void_p(library.nft_ctx_new(0))
            if not context:
                raise NftFailed("failed to allocate a libnftables context")
            try:
                library.nft_ctx_buffer_output(context)
                library.nft_ctx_buffer_error(context)
                flags = _JSON | _NUMERIC_PROTOCOLS
                library.nft_ctx_output_set_flags(context, flags)
                if self._run_file(context, script) != 0:
                    errors = library.nft_ctx_get_error_buffer(context) or b""
                    raise _failure(errors.decode(errors="replace"), script)
                return str((library.nft_ctx_get_output_buffer(context) or b"").decode())
            finally:
                library.nft_ctx_free(context)

    def read(self, table: str) -> Listing | None:
        """Return the contents of an IPv4 table, or None if it does not exist. Raises NftFailed."""
        text = self._list(f"table ip {table}")
        return None if text is None else read_listing(text)

    def read_counters(self, table: str) -> Listing | None:
        """Return only the counters of an IPv4 table, or None if it does not exist."""
        text = self._list(f"counters table ip {table}")
        return None if text is None else read_listing(text)

    def forward_drops(self, interface: str) -> tuple[DropChain, ...]:
        """Return the forward chains that have a drop policy.

        Tables that reference `interface` are skipped. Raises NftFailed on failure.
        """
        return tuple(
            drop
            for drop in read_forward_drops(self.run("list chains"))
            if f'"{interface}"' not in (self._list(f"table {drop.family} {drop.table}") or "")
        )

    def add_docker_rules(self, interfaces: Iterable[str]) -> None:
        """Allow forwarding to and from the interfaces in Docker's firewall, if it exists.

        Raises NftFailed.
        """
        self._change_docker(docker.accept_script, interfaces)

    def remove_docker_rules(self, interfaces: Iterable[str]) -> None:
        """Remove the rules that `add_docker_rules` added. Raises NftFailed."""
        self._change_docker(docker.removal_script, interfaces)

    def _change_docker(
        self, change: Callable[[str, Iterable[str]], str], interfaces: Iterable[str]
    ) -> None:
        text = self._list(f"chain {docker.CHAIN}")
        if text is not None and (script := change(text, interfaces)):
            self.run(script)

    def has(self, table: str, family: str = "ip") -> bool:
        """Return whether a table exists. Raises NftFailed."""
        return self._list(f"counters table {family} {table}") is not None

    def delete(self, table: str, family: str = "ip") -> None:
        """Delete a table and its contents. Idempotent. Raises NftFailed."""
        if self.has(table, family):
            self.run(f"delete table {family} {table}")

    def _run_file(self, context: ctypes.c_void_p, script: str) -> int:
        """Run a script from an in-memory file.

        libnftables reports line numbers only for files, not for buffers.
        """
        fd = syscalls.memfd_create("skep.nft")
        with open(fd, "wb") as file:
            file.write(script.encode())
            file.flush()
            path = f"/proc/self/fd/{fd}".encode()
            return int(self._library.nft_run_cmd_from_filename(context, path))

    def _list(self, target: str) -> str | None:
        try:
            return self.run(f"list {target}")
        except NftFailed as error:
            if "No such file or directory" in str(error):
                return None
            raise


def _failure(text: str, script: str) -> NftFailed:
    """Build an exception from libnftables' error output.

    The output consists of the position, the message, the offending line and a marker below it.
    """
    first = text.partition("\n")[0][:ERROR_LIMIT]
    reason = first.partition("Error: ")[2] or first or "unknown error"
    position = _POSITION.match(first)
    lines = script.splitlines()
    if position is None or not 0 < int(position[1]) <= len(lines):
        return NftFailed(f"nftables: {reason}")
    return NftFailed(f"nftables: {reason}", lines[int(position[1]) - 1].strip()[:ERROR_LIMIT])
