"""Tests for the bpf(2) wrapper: large maps and verifier errors."""

from __future__ import annotations

import struct
from collections.abc import Iterator

import pytest

from skep.netproxy.kernel.bpf.adapters import bpf
from skep.netproxy.kernel.bpf.core import Assembler, MapSpec, MapType, Register
from skep.netproxy.kernel.vips.adapters.bpf_vips import unsupported_reason
from skep.netproxy.kernel.vips.core.programs import ATTACH_TYPES, Kind

pytestmark = pytest.mark.skipif(
    unsupported_reason() is not None, reason=f"BPF VIPs are not supported: {unsupported_reason()}"
)

SPEC = MapSpec(MapType.HASH, 4, 8, 20_000, 1)


@pytest.fixture
def table() -> Iterator[bpf.Map]:
    table = bpf.Map.create("skt_table", SPEC)
    yield table
    table.close()
    table.close()


def entry(number: int) -> tuple[bytes, bytes]:
    return struct.pack("<I", number), struct.pack("<Q", number * number)


def test_entry_can_be_added_read_and_deleted(table: bpf.Map) -> None:
    key, value = entry(3)
    assert table.lookup(key) is None
    table.update([(key, value)])
    assert table.lookup(key) == value
    assert list(table.items()) == [(key, value)]
    table.delete([key])
    table.delete([key])
    assert list(table.items()) == []


def test_map_larger_than_one_batch(table: bpf.Map) -> None:
    entries = [entry(number) for number in range(15_000)]
    table.update(entries)
    assert sorted(table.items()) == sorted(entries)
    # Delete every other entry, with missing keys at the start, in the middle and at the end.
    deleted = [entry(number)[0] for number in (20_000, *range(0, 9_000, 2), 2, 30_000)]
    table.delete(deleted)
    assert sorted(table.items()) == sorted(e for e in entries if e[0] not in deleted)


def test_full_map_raises(table: bpf.Map) -> None:
    with pytest.raises(OSError, match="MAP_UPDATE_BATCH: Argument list too long"):
        table.update([entry(number) for number in range(20_001)])


def test_rejected_program_error_includes_verifier_log() -> None:
    a = Assembler()
    a.load(Register.R0, Register.R3, 0, 8)
    a.exit()
    with pytest.raises(bpf.VerifierError, match=r"program skt_bad: [^$]*R3 !read_ok"):
        bpf.load_program("skt_bad", a.assemble({}), ATTACH_TYPES[Kind.CONNECT4])


def test_program_and_map_are_found_by_id(table: bpf.Map) -> None:
    a = Assembler()
    a.load_map(Register.R1, "m")
    a.compute(Register.R0, "=", 1)
    a.exit()
    fd = bpf.load_program("skt_good", a.assemble({"m": table.fd}), ATTACH_TYPES[Kind.CONNECT4])
    info = bpf.program_info(fd)
    assert info.name == "skt_good"
    table.update([entry(3)])
    (map_id,) = info.map_ids
    name, reopened = bpf.map_by_id(map_id)
    assert name == "skt_table"
    assert list(reopened.items()) == [entry(3)]
    reopened.close()
