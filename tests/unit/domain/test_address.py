"""Classification of IP addresses."""

import pytest

from skep.domain.address import is_public, select_private_hosts


@pytest.mark.parametrize(
    "address", ["8.8.8.8", "203.0.113.7", "2001:db8::7", "::ffff:192.0.2.1", "0.0.0.0", "::"]
)
def test_global_documentation_and_wildcard_addresses_are_public(address: str) -> None:
    assert is_public(address)


@pytest.mark.parametrize(
    "address", ["10.0.0.1", "100.64.0.1", "127.0.0.1", "fd00::1", "fe80::1%eth0", "::ffff:10.0.0.1"]
)
def test_addresses_of_private_networks_are_not_public(address: str) -> None:
    assert not is_public(address)


@pytest.mark.parametrize(
    ("advertised", "listening", "others", "expected"),
    [
        ("10.0.0.4", "10.0.0.4", (), ("10.0.0.4",)),
        ("10.0.0.4", "0.0.0.0", ("2001:db8::7",), ("10.0.0.4",)),
        ("10.0.0.4", "::", (), ("10.0.0.4",)),
        ("10.0.0.4", "10.0.1.4", ("10.0.0.4",), ("10.0.1.4", "10.0.0.4")),
        ("203.0.113.7", "203.0.113.7", (), ()),
        ("203.0.113.7", "10.0.0.4", ("203.0.113.7",), ()),
        ("10.0.0.4", "10.0.0.4", ("203.0.113.7",), ()),
    ],
)
def test_private_hosts_exclude_wildcards_and_the_targets_of_a_nat(
    advertised: str, listening: str, others: tuple[str, ...], expected: tuple[str, ...]
) -> None:
    assert select_private_hosts(advertised, listening, others) == expected
