"""Tests for VIP map layouts, slot allocation, and the writes that update the maps."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field

import pytest
from hypothesis import given
from hypothesis import strategies as st

from skep.errors import Rejected, Retryable
from skep.netproxy.kernel.bpf.adapters.cgroup import PROGRAM_NAME
from skep.netproxy.kernel.vips.core import maps, programs
from skep.netproxy.kernel.vips.core.maps import Entry, MapContents, Writes
from skep.netproxy.kernel.vips.core.programs import Kind
from skep.netproxy.kernel.vips.core.scopes import Networks
from skep.netproxy.kernel.vips.core.slots import GRACE_PERIOD_NS, SlotAllocator

WEB, API = maps.parse_key(7, "10.0.1.2"), maps.parse_key(7, "10.0.1.3")
ONE, TWO, THREE = (bytes((10, 0, 1, last)) for last in (21, 22, 23))


# ---------------------------------------------------------------------------------- slots


def test_released_slots_cool_down_before_reuse() -> None:
    slots = SlotAllocator(4)
    assert slots.allocate(2, 0) == 0
    assert slots.allocate(2, 0) == 2
    slots.release(0, 2, 100)
    with pytest.raises(
        Retryable, match=r"cannot allocate 1 contiguous slots in the backend table \(0 free, 2 more"
    ):
        slots.allocate(1, 99 + GRACE_PERIOD_NS)
    assert slots.allocate(2, 100 + GRACE_PERIOD_NS) == 0


def test_adjacent_free_slots_are_merged() -> None:
    slots = SlotAllocator(6, used=[(0, 2), (2, 2), (4, 2)])
    for first in (0, 4, 2):
        slots.release(first, 2, 0)
    assert slots.allocate(6, GRACE_PERIOD_NS) == 0


@given(st.lists(st.integers(0, 9), max_size=60))
def test_no_slot_is_allocated_twice(draws: list[int]) -> None:
    slots, allocated, now = SlotAllocator(40), list[tuple[int, int]](), 0
    for draw in draws:
        now += GRACE_PERIOD_NS // 3
        if draw < 3 and allocated:
            first, count = allocated.pop(draw % len(allocated))
            slots.release(first, count, now)
        else:
            try:
                first = slots.allocate(draw, now)
            except Retryable:
                continue
            new_slots = set(range(first, first + draw))
            assert max(new_slots, default=0) < 40
            assert not any(new_slots & set(range(f, f + c)) for f, c in allocated)
            if draw:
                allocated.append((first, draw))
        slots.check_invariants()


# --------------------------------------------------------------------------------- parsing


def test_scope_round_trips() -> None:
    networks = ((7, "10.0.1.0/24"), (8, "10.1.0.0/16"))
    value = maps.parse_scope(4711, networks)
    assert len(value) == programs.MAPS["skep_scopes"].value_bytes
    assert maps.read_scope(value) == (4711, networks)


@pytest.mark.parametrize(
    ("networks", "message"),
    [
        (
            tuple((n, f"10.0.{n}.0/24") for n in range(1, 66)),
            "too many subnets \\(65\\).*at most 64",
        ),
        (((7, "10.0.1.5/24"),), "'10.0.1.5/24' is not an IPv4 network: .*host bits"),
        (((7, "0.0.0.0/0"),), "would match every address"),
        (((0, "10.0.1.0/24"),), "network number 0"),
        (((7, "10.0.0.0/16"), (8, "10.0.1.0/24")), "10.0.0.0/16 and 10.0.1.0/24 overlap"),
    ],
)
def test_invalid_scope_is_rejected(networks: Networks, message: str) -> None:
    with pytest.raises(Rejected, match=message):
        maps.parse_scope(4711, networks)


def test_invalid_addresses_and_numbers_are_rejected() -> None:
    with pytest.raises(Rejected, match="'web' is not an IPv4 address"):
        maps.parse_key(7, "web")
    with pytest.raises(Rejected, match="network number 4294967296"):
        maps.parse_key(2**32, "10.0.1.2")
    with pytest.raises(Rejected, match="invalid network namespace cookie 0"):
        maps.parse_cookie(0)


def test_backends_are_sorted_and_deduplicated() -> None:
    assert maps.parse_services({(7, "10.0.1.2"): ("10.0.1.22", "10.0.1.21", "10.0.1.22")}) == {
        WEB: (ONE, TWO)
    }


# -------------------------------------------------------------------------------- planning


@dataclass
class Kernel:
    """An in-memory model of the maps. Writes can stop at any step, as if the process crashed."""

    slots: dict[int, bytes] = field(default_factory=dict)
    maps: dict[str, dict[bytes, bytes]] = field(default_factory=lambda: defaultdict(dict))

    @property
    def services(self) -> dict[bytes, bytes]:
        return self.maps["skep_services"]

    def held(self) -> MapContents:
        entries = {}
        for key, value in self.services.items():
            (first, count), _ = maps.read_slot_range(value)
            contents = b"".join(self.slots[first + n] for n in range(count))
            entries[key] = Entry(first, count, maps.read_slots(key, contents))
        members, counters = (set(self.maps[f"skep_{name}"]) for name in ("members", "counters"))
        return MapContents(entries, members, counters)

    def write(self, writes: Writes, steps: int = 9) -> None:
        size = maps.SLOT_BYTES
        if steps > 0:
            for first, contents in writes.slots:
                for n in range(len(contents) // size):
                    self.slots[first + n] = contents[n * size : (n + 1) * size]
        for index, (name, deleted, entries) in enumerate(writes.maps):
            if steps > 1 + 2 * index:
                for key in deleted:
                    del self.maps[name][key]
            if steps > 2 + 2 * index:
                self.maps[name].update(entries)


def test_update_allocates_new_slots_and_releases_old_ones() -> None:
    kernel, slots = Kernel(), SlotAllocator(100)
    kernel.write(maps.plan(kernel.held(), {WEB: (ONE, TWO)}, slots, 1))
    writes = maps.plan(kernel.held(), {WEB: (TWO, THREE)}, slots, 2)
    assert [first for first, _ in writes.slots] == [2]
    assert writes.slots_freed == ((0, 2),)
    members, services = writes.maps
    ((added, _),) = members[2]
    assert (members[0], members[1], added) == ("skep_members", (WEB + ONE,), WEB + THREE)
    ((_, value),) = services[2]
    assert (services[0], maps.read_slot_range(value)) == ("skep_services", ((2, 2), 2))


def test_unchanged_services_are_not_written() -> None:
    kernel, slots = Kernel(), SlotAllocator(100)
    desired: dict[bytes, tuple[bytes, ...] | None] = {WEB: (ONE,), API: ()}
    kernel.write(maps.plan(kernel.held(), desired, slots, 1))
    assert maps.plan(kernel.held(), desired, slots, 2) == Writes()


def test_removed_service_leaves_no_entries() -> None:
    kernel, slots = Kernel(), SlotAllocator(100)
    kernel.write(maps.plan(kernel.held(), {WEB: (ONE,), API: (TWO,)}, slots, 1))
    desired = maps.with_removals({API: (TWO,)}, kernel.held())
    writes = maps.plan(kernel.held(), desired, slots, 2)
    kernel.write(writes)
    assert writes.slots_freed == ((0, 1),)
    map_state = kernel.held()
    assert (set(map_state.services), map_state.members, map_state.counters) == (
        {API},
        {API + TWO},
        {API},
    )


backends = st.sets(st.sampled_from([ONE, TWO, THREE])).map(lambda subset: tuple(sorted(subset)))
desired_states = st.dictionaries(st.sampled_from([WEB, API]), backends)


@pytest.mark.slow
@given(st.lists(st.tuples(desired_states, st.integers(0, 9)), max_size=8), desired_states)
def test_pass_repairs_state_left_by_interrupted_passes(
    interrupted: list[tuple[dict[bytes, tuple[bytes, ...]], int]],
    last: dict[bytes, tuple[bytes, ...]],
) -> None:
    kernel = Kernel()
    for now, (desired, steps) in enumerate([*interrupted, (last, 9)]):
        # Start from the contents of the maps, as a new process would.
        ranges = [maps.read_slot_range(value)[0] for value in kernel.services.values()]
        map_state = kernel.held()
        writes = maps.plan(
            map_state, maps.with_removals(desired, map_state), SlotAllocator(100, ranges), now
        )
        kernel.write(writes, steps)
    map_state = kernel.held()
    assert {key: entry.backends for key, entry in map_state.services.items()} == last
    assert map_state.counters == last.keys()
    assert map_state.members == {
        key + backend for key, addresses in last.items() for backend in addresses
    }


# -------------------------------------------------------------------------------- programs


def test_layouts_match_map_sizes() -> None:
    specs = programs.MAPS
    map_state = MapContents({}, set(), set())
    writes = maps.plan(map_state, {WEB: (ONE,)}, SlotAllocator(10), 1)
    assert len(writes.slots[0][1]) == maps.SLOT_BYTES == specs["skep_backends"].value_bytes
    assert len(writes.maps) == 3
    for name, _, entries in writes.maps:
        ((key, value),) = entries
        assert (len(key), len(value)) == (specs[name].key_bytes, specs[name].value_bytes), name


def test_names_fit_kernel_limit_and_are_recognized() -> None:
    for kind in Kind:
        assert len(programs.name(kind)) <= 15
        assert PROGRAM_NAME.fullmatch(programs.name(kind))
    assert not PROGRAM_NAME.fullmatch("skep_probe")
    assert not PROGRAM_NAME.fullmatch("sd_devices")
    assert all(len(name) <= 15 for name in programs.MAPS)


@pytest.mark.parametrize("missing", programs.MAPS)
def test_one_program_uses_all_maps(missing: str) -> None:
    """The next process finds the maps through that program."""
    with pytest.raises(ValueError, match=f"undefined map {missing}"):
        programs.build(Kind.SENDMSG4, dict.fromkeys(programs.MAPS.keys() - {missing}, 1))
