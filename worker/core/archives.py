"""Verifies that a tar archive is complete while it is streamed to tar.

tar accepts input that ends between two entries, and treats zeros in place of a header as the end of
the archive. This module therefore tracks entry sizes, and accepts the end marker only where a
header is expected. tar itself validates the rest of each header.

An archive can still be well-formed after its tail has been zeroed. Skep's backups therefore end
with a second entry for the root directory, and declare this with a comment in a global PAX header.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from skep.runtime.confinement.grant import Grant

BACKUP_COMMENT = "skep-backup-with-trailer"
_TAR = "tar --numeric-owner --xattrs --acls"
CREATE_COMMAND = (
    f"{_TAR} --sparse --create --file=- --format=posix --anchored --exclude=./.skep-restore "
    f"--pax-option=globexthdr.name=pax_global_header,comment={BACKUP_COMMENT} . --no-recursion ."
)
"""Archives the current directory, without the workspace that a mount point contains."""
CREATE_GRANT = Grant(reads_volume=True, privileged_xattrs=True)
# Only root gets --same-permissions by default.
EXTRACT_COMMAND = f"{_TAR} --extract --same-permissions --ignore-zeros --file=-"
# Of the extended attributes, tar extracts only `user.*`.
EXTRACT_GRANT = Grant(writes_volume=True)

BLOCK_BYTES = 512
MARKER_BYTES = 2 * BLOCK_BYTES
# tar pads an archive to a whole record: 10 KiB by default, and this much with `-b 2048`.
PADDING_LIMIT_BYTES = 1 << 20
# PAX headers hold extended attributes and, in older PAX formats, the map of a sparse file.
PAX_LIMIT_BYTES = 16 << 20

_ZERO_BLOCK = bytes(BLOCK_BYTES)
_ROOT_NAME = b"./\0"
# Type flags. Links, devices, directories and FIFOs have no data, regardless of their size field.
_WITHOUT_DATA, _LONG_NAMES, _PAX, _GLOBAL_PAX, _GNU_SPARSE = b"123456", b"LK", b"xX", b"g", b"S"
# Offsets of the flag that indicates another GNU sparse map block.
_HEADER_CONTINUES, _MAP_CONTINUES = 482, 504


class ArchiveChecker:
    """Streaming completeness checker for V7, ustar, GNU and PAX archives."""

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._skipped_bytes = 0
        self._needed_bytes = BLOCK_BYTES
        self._read: Callable[[bytes], None] = self._read_header
        self._pax_size: int | None = None
        self._is_entry_open = False
        self._has_entries = False
        self._announces_trailer = False
        self._root_entries = 0
        self._zero_bytes = 0
        self._problem = ""

    def feed(self, data: bytes) -> None:
        """Process the next chunk of the archive, which can be of any size."""
        rest = memoryview(data)
        while rest and not self._problem:
            if self._skipped_bytes:
                count = min(self._skipped_bytes, len(rest))
                self._skipped_bytes -= count
            else:
                count = self._needed_bytes - len(self._buffer)
                self._buffer += rest[:count]
                if len(self._buffer) == self._needed_bytes:
                    self._read_buffer()
            rest = rest[count:]

    def why_incomplete(self) -> str:
        """Return the reason the archive received so far is incomplete, or "" if it is complete."""
        if self._problem:
            return self._problem
        if self._zero_bytes < MARKER_BYTES or self._is_entry_open or any(self._buffer):
            return "the archive is truncated"
        if not self._has_entries:
            return "the archive has no entries"
        if self._announces_trailer and self._root_entries < 2:
            return "the backup is corrupt: its last entries are missing or overwritten with zeros"
        if self._zero_bytes > MARKER_BYTES + PADDING_LIMIT_BYTES:
            return f"the archive is corrupt: it ends in {self._zero_bytes} bytes of zeros"
        return ""

    def _read_buffer(self) -> None:
        read, data = self._read, bytes(self._buffer)
        self._buffer.clear()
        self._read, self._needed_bytes = self._read_header, BLOCK_BYTES
        try:
            read(data)
        except ValueError:
            self._problem = "the archive has an invalid header"

    def _read_header(self, header: bytes) -> None:
        if header == _ZERO_BLOCK:
            self._zero_bytes += BLOCK_BYTES
            return
        if self._zero_bytes:
            self._problem = "the archive is corrupt: data follows a zeroed header"
            return
        kind, size = header[156:157], _parse_size(header[124:136])
        if kind in _PAX or kind == _GLOBAL_PAX:
            if size > PAX_LIMIT_BYTES:
                self._problem = f"the archive has a PAX header of over {PAX_LIMIT_BYTES} bytes"
            elif size:
                self._read = partial(self._read_pax, kind, size)
                self._needed_bytes = _pad(size)
        elif kind in _LONG_NAMES:
            self._skipped_bytes, self._is_entry_open = _pad(size), True
        else:
            self._start_entry(header, kind, size if self._pax_size is None else self._pax_size)

    def _start_entry(self, header: bytes, kind: bytes, size: int) -> None:
        self._pax_size, self._is_entry_open, self._has_entries = None, False, True
        self._root_entries += header.startswith(_ROOT_NAME)
        if kind == _GNU_SPARSE and header[_HEADER_CONTINUES]:
            self._read = partial(self._read_sparse_map, size)
        elif kind not in _WITHOUT_DATA:
            self._skipped_bytes = _pad(size)

    def _read_sparse_map(self, size: int, block: bytes) -> None:
        if block[_MAP_CONTINUES]:
            self._read = partial(self._read_sparse_map, size)
        else:
            self._skipped_bytes = _pad(size)

    def _read_pax(self, kind: bytes, size: int, data: bytes) -> None:
        """Read records of the form "LENGTH KEY=VALUE\\n"."""
        self._is_entry_open |= kind != _GLOBAL_PAX
        start = 0
        while start < size:
            space = data.index(b" ", start)
            end = start + int(data[start:space])
            if not space < end <= size:
                raise ValueError("invalid record length")
            key, _, value = data[space + 1 : end - 1].partition(b"=")
            if kind == _GLOBAL_PAX:
                self._announces_trailer |= (key, value) == (b"comment", BACKUP_COMMENT.encode())
            elif key == b"size":
                self._pax_size = int(value)
            start = end


def _parse_size(field: bytes) -> int:
    """Parse an octal or base-256 number. Raises ValueError."""
    if field[0] == 0x80:
        return int.from_bytes(field[1:])
    return int(field.partition(b"\0")[0].strip() or b"0", 8)


def _pad(size: int) -> int:
    """Round up to whole blocks. Raises ValueError for a negative size."""
    if size < 0:
        raise ValueError("negative size")
    return size + -size % BLOCK_BYTES
