"""Tests for name lookups by scope."""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from skep.netproxy.dns.core import protocol
from skep.netproxy.dns.core.protocol import Listen, full_change
from skep.netproxy.dns.core.zones import (
    NetworkChange,
    NetworkZone,
    Outcome,
    Record,
    Scope,
    ZoneStore,
    merge,
    validate_zone,
)
from tests.unit.netproxy.dns.support import record, scope, zone

pytestmark = pytest.mark.slow


def make_names(*zones: NetworkZone) -> ZoneStore:
    names = ZoneStore()
    names.change_networks(1, map(full_change, zones), (), is_complete=True)
    names.check_invariants()
    return names


def find(names: ZoneStore, client_scope: Scope, name: str) -> tuple[str, ...] | Outcome:
    outcome, entry = names.find(names.put_scope(client_scope), name)
    assert (entry is not None) == (outcome is Outcome.FOUND)
    return outcome if entry is None else entry.record.addresses


FRONT = zone("front", record("web", "10.0.0.2"), record("tasks.web", "10.0.0.3", "10.0.0.4"))
BACK = zone("back", record("web", "10.1.0.2"), record("db", "10.1.0.5"))
UNKNOWN, FORWARD = Outcome.UNKNOWN, Outcome.FORWARD


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("web", ("10.0.0.2",)),
        ("tasks.web", ("10.0.0.3", "10.0.0.4")),
        ("db", ("10.1.0.5",)),
        ("web.front", ("10.0.0.2",)),
        ("web.back", ("10.1.0.2",)),
        ("tasks.web.front", ("10.0.0.3", "10.0.0.4")),
        ("tasks.web.back", FORWARD),
        ("db.front", FORWARD),
        ("unknown", UNKNOWN),
        ("front", UNKNOWN),
        ("example.org", FORWARD),
        ("", FORWARD),
    ],
)
def test_lookup_order(name: str, expected: tuple[str, ...] | Outcome) -> None:
    client_scope = scope("s", "front", "back", forwards=True)
    assert find(make_names(FRONT, BACK), client_scope, name) == expected
    inside = scope("t", "front", "back")
    # Without forwarding, external names do not exist.
    assert find(make_names(FRONT, BACK), inside, name) == (
        UNKNOWN if expected is FORWARD else expected
    )


def test_first_network_takes_precedence() -> None:
    names = make_names(FRONT, BACK)
    assert find(names, scope("s", "back", "front"), "web") == ("10.1.0.2",)


def test_scope_sees_only_its_networks() -> None:
    names = make_names(FRONT, BACK)
    assert find(names, scope("s", "front"), "db") is UNKNOWN
    assert find(names, scope("s", "front"), "db.back") is UNKNOWN
    assert find(names, scope("s", "unheard-of"), "web") is UNKNOWN
    view = names.put_scope(scope("s", "front"))
    assert names.find_address(view, "10.1.0.5") == (UNKNOWN, None)


def test_name_without_addresses_exists() -> None:
    assert find(make_names(zone("net", record("web"))), scope("s", "net"), "web") == ()


def test_records_of_one_name_are_merged() -> None:
    both = zone(
        "net", record("API", "10.0.0.1", "10.0.0.1"), record("api.", "10.0.0.2", "10.0.0.1")
    )
    assert find(make_names(both), scope("s", "net"), "api") == ("10.0.0.1", "10.0.0.2")


def test_address_resolves_to_its_most_specific_name() -> None:
    net = zone(
        "Net",
        record("web", "10.0.0.2"),
        record("alias", "10.0.0.2", reverse=False),
        record("rr", "10.0.0.3", "10.0.0.4"),
        record("web.1", "10.0.0.3"),
        subnets=("10.0.0.0/24",),
    )
    names = make_names(net)
    view = names.put_scope(scope("s", "Net", forwards=True))
    results = {n: names.find_address(view, f"10.0.0.{n}") for n in (2, 3, 4, 5)}
    assert results == {
        2: (Outcome.FOUND, "web.net"),
        3: (Outcome.FOUND, "web.1.net"),
        4: (Outcome.FOUND, "rr.net"),
        5: (UNKNOWN, None),
    }
    assert names.find_address(view, "8.8.8.8") == (FORWARD, None)
    inside = names.put_scope(scope("t", "Net"))
    assert names.find_address(inside, "8.8.8.8") == (UNKNOWN, None)


def first_addresses(
    names: ZoneStore, client_scope: Scope, name: str, times: int, is_udp: bool = True
) -> list[bytes]:
    view = names.put_scope(client_scope)
    _, entry = names.find(view, name)
    assert entry is not None
    return [names.next_rotation(view, entry, is_udp)[12:16] for _ in range(times)]


@pytest.mark.parametrize("count", [1, 2, 3, 7])
def test_each_address_comes_first_equally_often(count: int) -> None:
    names = make_names(zone("net", record("web", *(f"10.0.0.{n}" for n in range(count)))))
    # When clients or protocols alternate, each must still see every address first.
    seen: Counter[tuple[str, bool, bytes]] = Counter()
    for _ in range(5 * count):
        for scope_id in ("a", "b"):
            for is_udp in (True, False):
                [first] = first_addresses(names, scope(scope_id, "net"), "web", 1, is_udp)
                seen[scope_id, is_udp, first] += 1
    assert len(seen) == 4 * count
    assert set(seen.values()) == {5}


def test_first_queries_of_scopes_are_spread() -> None:
    names = make_names(zone("net", record("web", *(f"10.0.0.{n}" for n in range(4)))))
    seen = Counter(
        first_addresses(names, scope(f"task-{n}", "net"), "web", 1)[0] for n in range(400)
    )
    assert len(seen) == 4
    assert min(seen.values()) > 60


def test_rotation_continues_when_scopes_and_records_change() -> None:
    names = make_names(zone("net", record("web", "10.0.0.1", "10.0.0.2")))
    first = first_addresses(names, scope("s", "net"), "web", 1)
    assert first_addresses(names, scope("s", "net", forwards=True), "web", 2)[1] == first[0]


def test_number_of_rotations_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("skep.netproxy.dns.core.zones.ROTATION_LIMIT", 3)
    names = make_names(zone("net", *(record(f"s{n}", "10.0.0.1", "10.0.0.2") for n in range(9))))
    for n in range(9):
        first_addresses(names, scope("s", "net"), f"s{n}", 1)
        assert len(names.views["s"].positions) <= 3


def test_change_affects_only_its_records() -> None:
    many = zone("net", *(record(f"s{n}", f"10.0.{n // 250}.{n % 250}") for n in range(1000)))
    names = make_names(many)
    before = dict(names.zones["net-id"].entries)
    changed = record("s7", "10.0.0.8")
    change = NetworkChange(network_id="net-id", name="net", changed=(changed,), removed=("s9",))
    assert names.change_networks(2, (change,), (), is_complete=False) == 2
    names.check_invariants()
    after = names.zones["net-id"].entries
    assert after["s7"].record == changed
    assert "s9" not in after
    assert all(after[name] is before[name] for name in after if name != "s7")
    # Reapplying an identical full configuration changes nothing.
    records = tuple(entry.record for entry in after.values())
    again = NetworkChange(network_id="net-id", name="net", changed=records, is_complete=True)
    assert names.change_networks(3, (again,), (), is_complete=True) == 0
    assert names.change_networks(4, (), ("net-id", "no-such"), is_complete=False) == 999
    assert names.version == 4


def test_network_can_be_renamed() -> None:
    names = make_names(FRONT)
    change = NetworkChange(network_id="front-id", name="Edge")
    names.change_networks(2, (change,), (), is_complete=False)
    assert find(names, scope("s", "front"), "web.edge") == ("10.0.0.2",)
    assert find(names, scope("s", "front"), "web.front") is UNKNOWN


@pytest.mark.parametrize(
    ("bad", "text"),
    [
        (zone("net", record("web", "10.0.0.300")), "network 'net': record 'web': .*10.0.0.300"),
        (zone("net", record("web", "fd00::1")), "record 'web'"),
        (zone("net", subnets=("10.0.0.0/33",)), "network 'net': .*10.0.0.0/33"),
    ],
)
def test_invalid_address_is_reported_with_its_record_and_changes_nothing(
    bad: NetworkZone, text: str
) -> None:
    with pytest.raises(ValueError, match=text):
        validate_zone(bad)
    names = make_names(zone("net", record("web", "10.0.0.1")))
    with pytest.raises(ValueError):
        names.change_networks(2, (full_change(bad),), (), is_complete=True)
    names.check_invariants()
    assert find(names, scope("s", "net"), "web") == ("10.0.0.1",)


# ----------------------------------------------------------------------------------------- diffs

RECORDS = st.lists(
    st.builds(
        Record,
        name=st.sampled_from(["web", "WEB", "db", "tasks.web", "api"]),
        addresses=st.lists(st.sampled_from(["10.0.0.1", "10.0.0.2", "10.0.0.3"])).map(tuple),
        reverse=st.booleans(),
    ),
    max_size=3,
).map(tuple)
WORLDS = st.dictionaries(
    st.sampled_from(["a", "b", "c"]),
    st.tuples(st.sampled_from(["x", "y"]), RECORDS, st.sampled_from([(), ("10.0.0.0/8",)])),
)


@given(st.lists(WORLDS, min_size=1, max_size=3), st.booleans())
def test_diffs_transform_any_configuration_into_any_other(
    worlds: list[dict[str, tuple[str, tuple[Record, ...], tuple[str, ...]]]], always_send_full: bool
) -> None:
    names = ZoneStore()
    before: dict[str, NetworkZone] = {}
    for version, snapshot in enumerate(worlds):
        after = {
            key: NetworkZone(network_id=key, name=name, records=merge(records), subnets=subnets)
            for key, (name, records, subnets) in snapshot.items()
        }
        changed, removed = protocol.network_changes({} if always_send_full else before, after)
        names.change_networks(version, changed, removed, is_complete=always_send_full)
        names.check_invariants()
        before = after
        assert names.zones.keys() == after.keys()
        for key, zone_ in names.zones.items():
            stored = {name: entry.record for name, entry in zone_.entries.items()}
            assert stored == after[key].records
            assert zone_.name == after[key].name
            assert tuple(map(str, zone_.subnets)) == after[key].subnets
        assert protocol.network_changes(before, dict(after)) == ((), ())


def test_scope_diff_lists_changed_and_removed_scopes() -> None:
    a, b, c = (Listen(scope=scope(key, "net"), address="127.0.0.1") for key in "abc")
    moved = Listen(scope=scope("b", "net"), address="127.0.0.2")
    before, after = {"a": a, "b": b, "c": c}, {"a": a, "b": moved}
    assert protocol.scope_changes(before, after) == ((moved,), ("c",))


@pytest.mark.parametrize("own", [(), ("front/shop", "back/shop")])
def test_alias_on_another_network_does_not_take_a_qualified_name(own: tuple[str, ...]) -> None:
    db, alias = record("db", "10.1.0.5"), record("db.back", "10.0.0.9")
    names = make_names(
        zone("front", alias, record("db", "10.0.0.9"), record("pg.back", "10.0.0.9")),
        zone("back", db),
        NetworkZone(network_id="back/shop", name="back", records=merge([db])),
    )
    client_scope = Scope(scope_id="s", networks=(*own, FRONT.network_id, BACK.network_id))
    assert find(names, client_scope, "db.back") == db.addresses
    assert find(names, client_scope, "db") == (db if own else alias).addresses
    assert find(names, client_scope, "pg.back") == alias.addresses


@pytest.mark.parametrize("zone_id", ["back/shop", "task@back"])
def test_qualified_name_does_not_take_an_own_alias(zone_id: str) -> None:
    alias = record("web.front", "10.1.0.7")
    names = make_names(FRONT, NetworkZone(network_id=zone_id, name="back", records=merge([alias])))
    client_scope = Scope(scope_id="s", networks=(zone_id, FRONT.network_id))
    assert find(names, client_scope, "web.front") == alias.addresses
