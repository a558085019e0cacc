"""Layouts, slots, and the changes that lead from one state of the maps to another."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field

import pytest
from hypothesis import given
from hypothesis import strategies as st

from skep.errors import Rejected, Retryable
from skep.netproxy.kernel.bpf.adapters.cgroup import PROGRAM_NAME
from skep.netproxy.kernel.vips.core import maps, programs
from skep.netproxy.kernel.vips.core.maps import Entry, Held, Writes
from skep.netproxy.kernel.vips.core.programs import Kind
from skep.netproxy.kernel.vips.core.scopes import Networks
from skep.netproxy.kernel.vips.core.slots import REST_NS, Slots

WEB, API = maps.parse_key(7, "10.0.1.2"), maps.parse_key(7, "10.0.1.3")
ONE, TWO, THREE = (bytes((10, 0, 1, last)) for last in (21, 22, 23))


# ---------------------------------------------------------------------------------- slots


def test_slots_rest_before_they_are_taken_again() -> None:
    slots = Slots(4)
    assert slots.take(2, 0) == 0
    assert slots.take(2, 0) == 2
    slots.give(0, 2, 100)
    with pytest.raises(
        Retryable, match=r"cannot allocate 1 contiguous slots in the backend table \(0 free, 2 more"
    ):
        slots.take(1, 99 + REST_NS)
    assert slots.take(2, 100 + REST_NS) == 0


def test_slots_side_by_side_become_one_range_again() -> None:
    slots = Slots(6, used=[(0, 2), (2, 2), (4, 2)])
    for first in (0, 4, 2):
        slots.give(first, 2, 0)
    assert slots.take(6, REST_NS) == 0


@given(st.lists(st.integers(0, 9), max_size=60))
def test_no_slot_is_taken_twice(draws: list[int]) -> None:
    slots, taken, now = Slots(40), list[tuple[int, int]](), 0
    for draw in draws:
        now += REST_NS // 3
        if draw < 3 and taken:
            first, count = taken.pop(draw % len(taken))
            slots.give(first, count, now)
        else:
            try:
                first = slots.take(draw, now)
            except Retryable:
                continue
            wanted = set(range(first, first + draw))
            assert max(wanted, default=0) < 40
            assert not any(wanted & set(range(f, f + c)) for f, c in taken)
            if draw:
                taken.append((first, draw))
        slots.check_invariants()


# --------------------------------------------------------------------------------- parsing


def test_a_scope_is_read_as_it_was_written() -> None:
    networks = ((7, "10.0.1.0/24"), (8, "10.1.0.0/16"))
    value = maps.parse_scope(4711, networks)
    assert len(value) == programs.MAPS["skep_scopes"].value_bytes
    assert maps.read_scope(value) == (4711, networks)


@pytest.mark.parametrize(
    ("networks", "why"),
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
def test_a_wrong_scope_is_refused(networks: Networks, why: str) -> None:
    with pytest.raises(Rejected, match=why):
        maps.parse_scope(4711, networks)


def test_wrong_addresses_and_numbers_are_refused() -> None:
    with pytest.raises(Rejected, match="'web' is not an IPv4 address"):
        maps.parse_key(7, "web")
    with pytest.raises(Rejected, match="network number 4294967296"):
        maps.parse_key(2**32, "10.0.1.2")
    with pytest.raises(Rejected, match="invalid network namespace cookie 0"):
        maps.parse_cookie(0)


def test_backends_are_sorted_and_there_once() -> None:
    assert maps.parse_services({(7, "10.0.1.2"): ("10.0.1.22", "10.0.1.21", "10.0.1.22")}) == {
        WEB: (ONE, TWO)
    }


# -------------------------------------------------------------------------------- planning


@dataclass
class Kernel:
    """The maps, as Python has them; writes may stop anywhere, as a process may."""

    slots: dict[int, bytes] = field(default_factory=dict)
    maps: dict[str, dict[bytes, bytes]] = field(default_factory=lambda: defaultdict(dict))

    @property
    def services(self) -> dict[bytes, bytes]:
        return self.maps["skep_services"]

    def held(self) -> Held:
        entries = {}
        for key, value in self.services.items():
            (first, count), _ = maps.read_place(value)
            contents = b"".join(self.slots[first + n] for n in range(count))
            entries[key] = Entry(first, count, maps.read_slots(key, contents))
        members, counters = (set(self.maps[f"skep_{name}"]) for name in ("members", "counters"))
        return Held(entries, members, counters)

    def write(self, writes: Writes, steps: int = 9) -> None:
        size = maps.SLOT_BYTES
        if steps > 0:
            for first, contents in writes.slots:
                for n in range(len(contents) // size):
                    self.slots[first + n] = contents[n * size : (n + 1) * size]
        for done, (name, gone, entries) in enumerate(writes.maps):
            if steps > 1 + 2 * done:
                for key in gone:
                    del self.maps[name][key]
            if steps > 2 + 2 * done:
                self.maps[name].update(entries)


def test_an_update_takes_fresh_slots_and_gives_the_old_ones_back() -> None:
    kernel, slots = Kernel(), Slots(100)
    kernel.write(maps.plan(kernel.held(), {WEB: (ONE, TWO)}, slots, 1))
    writes = maps.plan(kernel.held(), {WEB: (TWO, THREE)}, slots, 2)
    assert [first for first, _ in writes.slots] == [2]
    assert writes.slots_freed == ((0, 2),)
    members, services = writes.maps
    ((added, _),) = members[2]
    assert (members[0], members[1], added) == ("skep_members", (WEB + ONE,), WEB + THREE)
    ((_, value),) = services[2]
    assert (services[0], maps.read_place(value)) == ("skep_services", ((2, 2), 2))


def test_what_is_as_it_should_be_is_not_written() -> None:
    kernel, slots = Kernel(), Slots(100)
    wanted: dict[bytes, tuple[bytes, ...] | None] = {WEB: (ONE,), API: ()}
    kernel.write(maps.plan(kernel.held(), wanted, slots, 1))
    assert maps.plan(kernel.held(), wanted, slots, 2) == Writes()


def test_a_service_that_goes_leaves_nothing() -> None:
    kernel, slots = Kernel(), Slots(100)
    kernel.write(maps.plan(kernel.held(), {WEB: (ONE,), API: (TWO,)}, slots, 1))
    wanted = maps.with_gone({API: (TWO,)}, kernel.held())
    writes = maps.plan(kernel.held(), wanted, slots, 2)
    kernel.write(writes)
    assert writes.slots_freed == ((0, 1),)
    held = kernel.held()
    assert (set(held.services), held.members, held.counters) == ({API}, {API + TWO}, {API})


backends = st.sets(st.sampled_from([ONE, TWO, THREE])).map(lambda some: tuple(sorted(some)))
wishes = st.dictionaries(st.sampled_from([WEB, API]), backends)


@given(st.lists(st.tuples(wishes, st.integers(0, 9)), max_size=8), wishes)
def test_a_pass_puts_right_whatever_broken_off_passes_have_left(
    broken: list[tuple[dict[bytes, tuple[bytes, ...]], int]],
    last: dict[bytes, tuple[bytes, ...]],
) -> None:
    kernel = Kernel()
    for now, (wanted, steps) in enumerate([*broken, (last, 9)]):
        # As a new process would: from what the maps hold.
        places = [maps.read_place(value)[0] for value in kernel.services.values()]
        held = kernel.held()
        writes = maps.plan(held, maps.with_gone(wanted, held), Slots(100, places), now)
        kernel.write(writes, steps)
    held = kernel.held()
    assert {key: entry.backends for key, entry in held.services.items()} == last
    assert held.counters == last.keys()
    assert held.members == {key + one for key, several in last.items() for one in several}


# -------------------------------------------------------------------------------- programs


def test_the_layouts_fit_the_maps() -> None:
    specs = programs.MAPS
    held = Held({}, set(), set())
    writes = maps.plan(held, {WEB: (ONE,)}, Slots(10), 1)
    assert len(writes.slots[0][1]) == maps.SLOT_BYTES == specs["skep_backends"].value_bytes
    assert len(writes.maps) == 3
    for name, _, entries in writes.maps:
        ((key, value),) = entries
        assert (len(key), len(value)) == (specs[name].key_bytes, specs[name].value_bytes), name


def test_names_fit_and_are_known_again() -> None:
    for kind in Kind:
        assert len(programs.name(kind)) <= 15
        assert PROGRAM_NAME.fullmatch(programs.name(kind))
    assert not PROGRAM_NAME.fullmatch("skep_probe")
    assert not PROGRAM_NAME.fullmatch("sd_devices")
    assert all(len(name) <= 15 for name in programs.MAPS)


@pytest.mark.parametrize("missing", programs.MAPS)
def test_one_program_uses_all_maps(missing: str) -> None:
    """By it, the next process finds them."""
    with pytest.raises(ValueError, match=f"undefined map {missing}"):
        programs.build(Kind.SENDMSG4, dict.fromkeys(programs.MAPS.keys() - {missing}, 1))
