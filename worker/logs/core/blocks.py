"""The format of a retained log: a record, any number of blocks, and another record.

Both records hold the log's `Entry`. The first one is written before the lines are known, and is
only used if the last one is corrupt.

A block has a header and two zlib streams, each with its own checksum. The first stream is the text,
with a newline after each line, so it is searched as it is. The second one has the lines' times and
output streams, and is only decompressed if a line matches. The header says where the block starts
in the original text. That offset is a reader's position: it survives the removal of other blocks,
and shows how much is missing before the block.
"""

from __future__ import annotations

import itertools
import struct
import zlib
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from skep.domain.messages.logs import LogLine, LogStream
from skep.worker.logs.files import OpenFile

# Larger blocks compress hardly better, and a reader decompresses a block again for each chunk.
BLOCK_BYTES = 128 * 1024
BLOCK_LINES = 4096
# The engines split longer lines at a fraction of this length.
MAX_LINE_BYTES = 256 * 1024
MAX_TEXT_BYTES = BLOCK_BYTES + MAX_LINE_BYTES + 1
MAX_RECORD_BYTES = 4 << 20

_MAGIC = b"\xf5SKLOG1\n"
_HEADER = struct.Struct("<8sQIIqqII")
_CHECKSUM = struct.Struct("<I")
_RECORD = struct.Struct("<II")
HEADER_BYTES = _HEADER.size + _CHECKSUM.size
_SEARCH_BYTES = 64 * 1024
_TIME_MASK = 2**64 - 1


class Corrupt(Exception):
    """Stored data does not match its checksum."""


class Header(NamedTuple):
    """Describes a block."""

    start: int
    """The offset of the block's text in the original text."""
    text_bytes: int
    line_count: int
    first_line_at_ns: int
    last_line_at_ns: int
    packed_text_bytes: int
    packed_times_bytes: int

    @property
    def end(self) -> int:
        """The offset in the original text after the block."""
        return self.start + self.text_bytes

    @property
    def size_bytes(self) -> int:
        """The length of the encoded block."""
        return HEADER_BYTES + self.packed_text_bytes + self.packed_times_bytes


class Block(NamedTuple):
    """An encoded block. `data` includes the header."""

    header: Header
    data: bytes

    def decode_text(self) -> bytes:
        """Return the lines, each followed by a newline. Raises Corrupt."""
        packed = self.data[HEADER_BYTES : HEADER_BYTES + self.header.packed_text_bytes]
        return _decompress(packed, self.header.text_bytes)

    def decode_times(self) -> tuple[list[int], list[LogStream]]:
        """Return the time and the output stream of each line. Raises Corrupt."""
        count = self.header.line_count
        data = _decompress(self.data[HEADER_BYTES + self.header.packed_text_bytes :], 9 * count)
        steps = struct.unpack_from(f"<{count}Q", data)
        first = self.header.first_line_at_ns
        times = [first + (total & _TIME_MASK) for total in itertools.accumulate(steps)]
        streams = LogStream.STDOUT, LogStream.STDERR
        return times, [streams[flag] for flag in data[8 * count :]]

    def decode_lines(self) -> list[LogLine]:
        """Return all lines. Raises Corrupt."""
        parts = zip(*self.decode_times(), self.decode_text().split(b"\n"), strict=False)
        return [LogLine(time_ns=at_ns, stream=stream, text=text) for at_ns, stream, text in parts]


def split_line(line: LogLine) -> Iterator[LogLine]:
    """Split a line that is too long or contains newlines into lines that a block can hold."""
    for text in line.text.split(b"\n"):
        for start in range(0, len(text) or 1, MAX_LINE_BYTES):
            piece = text[start : start + MAX_LINE_BYTES]
            yield LogLine(time_ns=line.time_ns, stream=line.stream, text=piece)


def encode_block(start: int, lines: Sequence[LogLine]) -> Block:
    """Encode at least one line. `start` is the offset of the first line in the original text."""
    text = b"\n".join([line.text for line in lines]) + b"\n"
    times = [line.time_ns for line in lines]
    first = min(times)
    steps = [(after - before) & _TIME_MASK for before, after in itertools.pairwise([first, *times])]
    flags = bytes([line.stream is LogStream.STDERR for line in lines])
    packed_text = zlib.compress(text)
    packed_times = zlib.compress(struct.pack(f"<{len(steps)}Q", *steps) + flags)
    sizes = len(packed_text), len(packed_times)
    header = Header(start, len(text), len(lines), first, max(times), *sizes)
    fields = _HEADER.pack(_MAGIC, *header)
    return Block(header, fields + _CHECKSUM.pack(zlib.crc32(fields)) + packed_text + packed_times)


def shrink_block(block: Block, size_bytes: int, *, keep_start: bool) -> Block | None:
    """Return a block of at most `size_bytes` with the first or last lines, if any fit."""
    try:
        lines = block.decode_lines()
    except Corrupt:
        return None
    start, end = block.header.start, block.header.end
    while len(block.data) > size_bytes:
        count = min(len(lines) * size_bytes // len(block.data), len(lines) * 9 // 10)
        if count <= 0 and (len(lines) == 1 or size_bytes <= HEADER_BYTES):
            return None
        lines = lines[: max(count, 1)] if keep_start else lines[-max(count, 1) :]
        length = sum(len(line.text) + 1 for line in lines)
        block = encode_block(start if keep_start else end - length, lines)
    return block


def walk_blocks(file: OpenFile, offset: int) -> Iterator[tuple[int, Header | None]]:
    """Yield the file offset and header of each block from `offset` on.

    Where there is no valid header, yield None for each bounded step of the search for the next one.
    """
    while offset < file.size:
        header = _decode_header(file.read(offset, HEADER_BYTES))
        yield offset, header
        if header is not None:
            offset += header.size_bytes
        else:
            index = file.read(offset + 1, _SEARCH_BYTES + len(_MAGIC)).find(_MAGIC)
            offset += 1 + (index if index >= 0 else _SEARCH_BYTES)


def read_block(file: OpenFile, offset: int, header: Header) -> Block:
    """Read a block that `walk_blocks` has found."""
    return Block(header, file.read(offset, header.size_bytes))


def encode_record(payload: bytes) -> bytes:
    """Frame a payload so that it can be read from either end."""
    frame = _RECORD.pack(len(payload), zlib.crc32(payload))
    return frame + payload + frame


def read_record(file: OpenFile, *, is_last: bool) -> bytes | None:
    """Return the payload of the record at the start or end of a file, or None if it is corrupt."""
    frame = file.read(max(file.size - _RECORD.size, 0) if is_last else 0, _RECORD.size)
    if len(frame) < _RECORD.size:
        return None
    length, checksum = _RECORD.unpack(frame)
    if not 0 < length <= min(MAX_RECORD_BYTES, file.size - _RECORD.size):
        return None
    payload = file.read(file.size - _RECORD.size - length if is_last else _RECORD.size, length)
    return payload if zlib.crc32(payload) == checksum else None


def _decode_header(data: bytes) -> Header | None:
    if len(data) < HEADER_BYTES or not data.startswith(_MAGIC):
        return None
    if _CHECKSUM.unpack_from(data, _HEADER.size)[0] != zlib.crc32(data[: _HEADER.size]):
        return None
    header = Header(*_HEADER.unpack_from(data)[1:])
    is_bounded = (
        0 < header.line_count <= BLOCK_LINES
        and 0 < header.text_bytes <= MAX_TEXT_BYTES
        and header.size_bytes <= 2 * MAX_TEXT_BYTES
    )
    return header if is_bounded else None


def _decompress(packed: bytes, length: int) -> bytes:
    stream = zlib.decompressobj()
    try:
        data = stream.decompress(packed, length + 1)
    except zlib.error as error:
        raise Corrupt(str(error)) from None
    if not stream.eof or len(data) != length:
        raise Corrupt("wrong length")
    return data
