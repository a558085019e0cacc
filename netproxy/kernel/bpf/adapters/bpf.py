"""A wrapper for bpf(2): maps, programs and cgroup attachment.

It uses ctypes because the standard library has no binding, and Skep needs only a small part of what
existing libraries offer. Callers must pass buffers of the correct size, since the kernel reads a
map's full key and value sizes. Failures raise OSError with the kernel's errno.
"""

from __future__ import annotations

import contextlib
import ctypes
import enum
import errno
import functools
import mmap
import os
import platform
import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass

from skep.netproxy.kernel.bpf.core import MapSpec, MapType

# Only little-endian architectures are supported, as in the assembler and the map layouts.
_SYSCALL_NUMBERS = {"x86_64": 321, "aarch64": 280, "riscv64": 280, "ppc64le": 361}
_PROGRAM_TYPE_SCHED_CLS, _PROGRAM_TYPE_SOCK_OPS, _PROGRAM_TYPE_CGROUP_SOCK_ADDR = 3, 13, 18
_ATTACH_TYPE_SOCK_OPS = 3
# BTF with two types, u32 and u64. The kernel requires BTF for socket storage maps.
_BTF_NAMES = b"\0u32\0u64\0"
_BTF_TYPES = struct.pack("<8I", 1, 1 << 24, 4, 32, 5, 1 << 24, 8, 64)
_BTF_HEADER_BYTES = 24
# The programs call no GPL-only helpers, so the kernel would accept any license.
_LICENSE = b"Dual MIT/GPL\0"
_ALLOW_MULTI = 2
_LOG_BYTES = 256 * 1024
_LOG_TAIL = 2000
_NAME_BYTES = 16
_BATCH = 4096
_ATTRIBUTE_BYTES = 128
# The kernel's limit on programs per cgroup and hook.
_ATTACHED_LIMIT = 64

Buffer = ctypes.Array[ctypes.c_char]


class _Command(enum.IntEnum):
    MAP_CREATE = 0
    MAP_LOOKUP = 1
    PROG_LOAD = 5
    PROG_ATTACH = 8
    PROG_DETACH = 9
    PROG_GET_FD_BY_ID = 13
    MAP_GET_FD_BY_ID = 14
    OBJ_GET_INFO_BY_FD = 15
    PROG_QUERY = 16
    BTF_LOAD = 18
    MAP_LOOKUP_BATCH = 24
    MAP_UPDATE_BATCH = 26
    MAP_DELETE_BATCH = 27


class VerifierError(OSError):
    """The BPF verifier rejected a program. The message ends with the verifier log."""


class Map:
    """A BPF map. The object owns the map's file descriptor."""

    def __init__(self, fd: int, spec: MapSpec) -> None:
        self.fd = fd
        self._spec = spec

    @classmethod
    def create(cls, name: str, spec: MapSpec) -> Map:
        """Create a map.

        `name` is limited to 15 characters. Socket storage values must be 8 bytes long.
        """
        sizes = (spec.type, spec.key_bytes, spec.value_bytes, spec.max_entries, spec.flags)
        with _btf_of(spec) as btf:
            response = _call_bpf(
                _Command.MAP_CREATE, "<7I16s4I", *sizes, 0, 0, _name(name), 0, *btf
            )
            return cls(response.check().result, spec)

    def lookup(self, key: bytes) -> bytes | None:
        """Return the value for a key, or None if the key does not exist."""
        value = _buffer(bytes(self._spec.value_bytes))
        response = _call_bpf(_Command.MAP_LOOKUP, "<IIQQQ", self.fd, 0, _buffer(key), value, 0)
        if response.error == errno.ENOENT:
            return None
        response.check()
        return value.raw

    def update(self, entries: Sequence[tuple[bytes, bytes]]) -> None:
        """Set entries in one batch.

        Each entry is set atomically, but an error can leave the batch partially applied.
        """
        if entries:
            for key, value in entries:
                assert len(key) == self._spec.key_bytes, (len(key), self._spec)
                assert len(value) == self._spec.value_bytes, (len(value), self._spec)
            keys, values = map(b"".join, zip(*entries, strict=True))
            self._batch(_Command.MAP_UPDATE_BATCH, keys, values, len(entries)).check()

    def delete(self, keys: Sequence[bytes]) -> None:
        """Delete entries, ignoring missing keys."""
        while keys:
            response = self._batch(_Command.MAP_DELETE_BATCH, b"".join(keys), b"", len(keys))
            if response.error != errno.ENOENT:
                response.check()
                return
            # The kernel stopped at a missing key, after deleting `count` entries.
            keys = keys[response.count + 1 :]

    def items(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield all entries of a hash map. Entries that change concurrently may be skipped."""
        key_bytes, value_bytes = self._spec.key_bytes, self._spec.value_bytes
        batch_size, position, is_done = _BATCH, None, False
        while not is_done:
            keys, values = (
                _buffer(bytes(batch_size * key_bytes)),
                _buffer(bytes(batch_size * value_bytes)),
            )
            next_position = _buffer(bytes(8))
            response = _call_bpf(
                *(_Command.MAP_LOOKUP_BATCH, "<QQQQII"),
                *(position, next_position, keys, values, batch_size, self.fd),
            )
            if response.error == errno.ENOSPC:
                batch_size *= 2  # the next bucket does not fit in the batch
                continue
            is_done = response.error == errno.ENOENT
            if not is_done:
                response.check()
            position = next_position
            yield from zip(
                _split(keys.raw, key_bytes, response.count),
                _split(values.raw, value_bytes, response.count),
                strict=True,
            )

    def memory(self) -> mmap.mmap:
        """Map the values of an mmapable array into memory shared with the kernel."""
        return mmap.mmap(self.fd, self._spec.max_entries * self._spec.value_bytes)

    def close(self) -> None:
        """Close the descriptor. Idempotent. The map lives on as long as a program uses it."""
        if self.fd >= 0:
            fd, self.fd = self.fd, -1
            os.close(fd)

    def _batch(self, command: _Command, keys: bytes, values: bytes, count: int) -> _Response:
        return _call_bpf(command, "<QQQQII", 0, 0, _buffer(keys), _buffer(values), count, self.fd)


@dataclass(frozen=True, slots=True)
class ProgramInfo:
    """The name and map IDs of a loaded program."""

    name: str
    map_ids: tuple[int, ...]


# Pseudo attach type for tc programs; see `classifier`.
PACKETS = 0
_PROGRAM_TYPES = {PACKETS: _PROGRAM_TYPE_SCHED_CLS, _ATTACH_TYPE_SOCK_OPS: _PROGRAM_TYPE_SOCK_OPS}


def load_program(name: str, code: bytes, attach_type: int) -> int:
    """Load a program and return its file descriptor.

    Args:
        name: Program name, at most 15 characters.
        code: Assembled instructions.
        attach_type: A cgroup hook, or `PACKETS` for a tc program.

    Raises:
        VerifierError: The verifier rejected the program.
    """
    program_type = _PROGRAM_TYPES.get(attach_type, _PROGRAM_TYPE_CGROUP_SOCK_ADDR)

    def load(log: Buffer | None) -> _Response:
        log_settings = (0, 0, 0) if log is None else (1, len(log), log)
        return _call_bpf(
            *(_Command.PROG_LOAD, "<IIQQIIQII16sII", program_type, len(code) // 8),
            *(_buffer(code), _buffer(_LICENSE), *log_settings, 0, 0, _name(name), 0, attach_type),
        )

    response = load(None)
    if response.error in (errno.EACCES, errno.EINVAL):
        # Retry with logging to get the reason. Logging costs more than verification itself.
        log = _buffer(bytes(_LOG_BYTES))
        response = load(log)
        if response.error:
            tail = log.value.decode(errors="replace").strip()[-_LOG_TAIL:]
            raise VerifierError(response.error, f"BPF verifier rejected program {name}: {tail}")
    return response.check().result


def program_by_id(program_id: int) -> int:
    """Return a file descriptor for a loaded program. Raises FileNotFoundError."""
    return _call_bpf(_Command.PROG_GET_FD_BY_ID, "<III", program_id, 0, 0).check().result


def program_info(fd: int) -> ProgramInfo:
    """Return the name and map IDs of a program."""
    count = 0
    while True:
        ids, info = _buffer(bytes(4 * count)), _buffer(bytes(80))
        struct.pack_into("<IQ", info, 52, count, ctypes.addressof(ids) if count else 0)
        _call_bpf(_Command.OBJ_GET_INFO_BY_FD, "<IIQ", fd, len(info), info).check()
        map_count = struct.unpack_from("<I", info, 52)[0]
        if map_count <= count:
            return ProgramInfo(_text(info.raw[64:80]), struct.unpack_from(f"<{map_count}I", ids))
        count = map_count


def map_by_id(map_id: int) -> tuple[str, Map]:
    """Open an existing map and return its name and the map. Raises FileNotFoundError."""
    fd = _call_bpf(_Command.MAP_GET_FD_BY_ID, "<III", map_id, 0, 0).check().result
    info = _buffer(bytes(40))
    _call_bpf(_Command.OBJ_GET_INFO_BY_FD, "<IIQ", fd, len(info), info).check()
    kind, _, *sizes = struct.unpack_from("<6I", info)
    return _text(info.raw[24:40]), Map(fd, MapSpec(kind, *sizes))


def attach(cgroup_fd: int, program_fd: int, attach_type: int) -> None:
    """Attach a program to a cgroup and its descendants, alongside any existing programs."""
    _call_bpf(
        _Command.PROG_ATTACH, "<IIII", cgroup_fd, program_fd, attach_type, _ALLOW_MULTI
    ).check()


def detach(cgroup_fd: int, program_fd: int, attach_type: int) -> None:
    """Detach a program from a cgroup. Idempotent."""
    with contextlib.suppress(FileNotFoundError):
        _call_bpf(_Command.PROG_DETACH, "<IIII", cgroup_fd, program_fd, attach_type, 0).check()


def attached(cgroup_fd: int, attach_type: int) -> tuple[int, ...]:
    """Return the IDs of the programs attached directly to a cgroup, in execution order."""
    ids = _buffer(bytes(4 * _ATTACHED_LIMIT))
    response = _call_bpf(
        _Command.PROG_QUERY, "<IIIIQI", cgroup_fd, attach_type, 0, 0, ids, _ATTACHED_LIMIT
    )
    count = struct.unpack_from("<I", response.check().attributes, 24)[0]
    return struct.unpack_from(f"<{count}I", ids)


@functools.cache
def _system_call() -> Callable[..., int]:
    syscall: Callable[..., int] = ctypes.CDLL(None, use_errno=True).syscall
    return syscall


@dataclass(frozen=True, slots=True)
class _Response:
    command: _Command
    result: int
    error: int  # errno, or 0
    attributes: bytes  # as updated by the kernel

    @property
    def count(self) -> int:
        """The number of entries processed by a batch operation, even if it failed."""
        return int(struct.unpack_from("<I", self.attributes, 32)[0])

    def check(self) -> _Response:
        """Return self, or raise OSError if the call failed."""
        if self.error:
            raise OSError(self.error, f"bpf {self.command.name}: {os.strerror(self.error)}")
        return self


def _call_bpf(command: _Command, layout: str, *values: int | bytes | Buffer | None) -> _Response:
    """Call bpf(2) with attributes packed in the given layout. Buffers are passed by address."""
    number = _SYSCALL_NUMBERS.get(platform.machine())
    if number is None:
        raise OSError(errno.ENOSYS, f"bpf(2) is not supported on architecture {platform.machine()}")
    fields = (ctypes.addressof(v) if isinstance(v, ctypes.Array) else v or 0 for v in values)
    attributes = ctypes.create_string_buffer(struct.pack(layout, *fields), _ATTRIBUTE_BYTES)
    result = _system_call()(number, int(command), attributes, _ATTRIBUTE_BYTES)
    error = ctypes.get_errno() if result < 0 else 0
    return _Response(command, result, error, attributes.raw)


@contextlib.contextmanager
def _btf_of(spec: MapSpec) -> Iterator[tuple[int, int, int]]:
    """Yield the BTF descriptor and the key and value type IDs required for socket storage maps."""
    if spec.type != MapType.SOCKET_STORAGE:
        yield 0, 0, 0
        return
    assert (spec.key_bytes, spec.value_bytes) == (4, 8), spec
    types, names = len(_BTF_TYPES), len(_BTF_NAMES)
    header = struct.pack("<HBBIIIII", 0xEB9F, 1, 0, _BTF_HEADER_BYTES, 0, types, types, names)
    blob = header + _BTF_TYPES + _BTF_NAMES
    fd = _call_bpf(_Command.BTF_LOAD, "<QQI", _buffer(blob), 0, len(blob)).check().result
    try:
        yield fd, 1, 2
    finally:
        os.close(fd)


def _buffer(data: bytes) -> Buffer:
    return ctypes.create_string_buffer(data, max(len(data), 1))


def _split(data: bytes, size: int, count: int) -> Iterable[bytes]:
    return (data[offset : offset + size] for offset in range(0, size * count, size))


def _name(name: str) -> bytes:
    assert len(name) < _NAME_BYTES, f"BPF object name {name} is too long"
    return name.encode()


def _text(name: bytes) -> str:
    return name.split(b"\0", 1)[0].decode(errors="replace")
