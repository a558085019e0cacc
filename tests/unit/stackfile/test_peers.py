"""Tests for the names and addresses by which the services of a stack reach each other."""

from __future__ import annotations

import pytest

from skep.domain.checks.service import check_stack
from skep.domain.spec.routing import routing_of
from skep.errors import Rejected
from tests.unit.stackfile.files import load, load_errors
from tests.unit.stackfile.test_networks import aliases_by_service


def test_container_name_and_link_aliases_resolve_on_the_right_networks() -> None:
    text = """\
        networks: {front: , back: }
        services:
          web: {image: x, networks: [back], links: ["db:mysql", db]}
          db: {image: x, networks: [front, back], container_name: Shop.DB}
        """
    assert aliases_by_service(text)["db"] == {
        "shop_back": ("db", "Shop.DB", "mysql"),
        "shop_front": ("db", "Shop.DB"),
    }
    stack = load(text)
    assert [(item.service, item.on) for item in stack.spec.dependencies] == [
        ("shop_web", "shop_db")
    ]
    assert not stack.warnings


def test_linked_services_leave_the_engines_bridge() -> None:
    text = """\
        services:
          web: {image: x, network_mode: bridge, links: ["db:mysql"]}
          db: {image: x, network_mode: bridge}
        """
    assert aliases_by_service(text) == {
        "web": {"shop_default": ("web",)},
        "db": {"shop_default": ("db", "mysql")},
    }
    check_stack(load(text).spec)


@pytest.mark.parametrize(
    ("services", "expected"),
    [
        ("a: {image: x, links: ['b:c']}, b: {image: x}, c: {image: x}", "already refers to"),
        ("a: {image: x, links: ['b:no way']}, b: {image: x}", "not a valid DNS name"),
        ("a: {image: x, external_links: ['redis_1:redis']}", "use 'extra_hosts'"),
        ("a..b: {image: x}", "not a valid service name"),
        ("a: {image: x, networks: {default: {ipv4_address: 1.2.3}}}", "not an IPv4 address"),
        (
            "a: {image: x, networks: {default: {ipv4_address: 10.1.2.3}}, "
            "deploy: {endpoint_mode: dnsrr}}",
            "'dnsrr' cannot be used with 'ipv4_address'",
        ),
    ],
)
def test_names_that_cannot_work_are_rejected(services: str, expected: str) -> None:
    (error,) = load_errors(f"services: {{{services}}}")
    assert expected in error


@pytest.mark.parametrize(
    ("services", "expected"),
    [
        ("a: {image: x, links: [b]}, b: {image: x, links: [a]}", "start order"),
        ("a: {image: x, links: [b]}", "not part of this deploy"),
        ("a: {image: x, links: [b]}, b: {image: x, network_mode: none}", "share no network"),
        ("a: {image: x, external_links: [redis]}", "resolves only if a Skep service"),
        ("a: {image: x, container_name: b}, b: {image: x}", "resolves to that service instead"),
        ("a: {image: x, container_name: a_}", "will not resolve"),
        ("a: {image: x, networks: {default: {ipv6_address: 'fd00::2'}}}", "is unreachable"),
        ("a: {image: x, networks: {default: {priority: 5}}}", "in order of network name"),
        ("a: {image: x, networks: {default: {mac_address: x}}}", "different MAC address"),
    ],
)
def test_service_warning_names_the_consequence(services: str, expected: str) -> None:
    warnings = load(f"services: {{{services}}}").warnings
    assert warnings
    assert all(expected in warning for warning in warnings)


@pytest.mark.parametrize(
    ("network", "expected"),
    [
        ("enable_ipv6: true", "cannot reach IPv6-only hosts"),
        ("ipam: {config: [{subnet: 'fd00::/64'}, {subnet: 10.1.0.0/24}]}", "are unreachable"),
        ("ipam: {config: [{subnet: 10.1.0.0/24, ip_range: 10.1.0.0/25}]}", "the whole subnet"),
        ("driver_opts: {com.docker.network.bridge.enable_icc: 'false'}", "can always reach"),
    ],
)
def test_network_warning_names_the_consequence(network: str, expected: str) -> None:
    (warning,) = load(
        f"{{networks: {{default: {{{network}}}}}, services: {{a: {{image: x}}}}}}"
    ).warnings
    assert expected in warning


def test_port_listed_for_both_address_families_is_published_once() -> None:
    stack = load("services: {a: {image: x, ports: ['0.0.0.0:80:80', '[::]:80:80']}}")
    assert len(stack.spec.services[0].ports) == 1


def test_dotted_service_is_distinct_from_similar_names() -> None:
    text = """\
        networks: {my.net: }
        services:
          a.b: {image: x, networks: [my.net], x-http: [{host: one.example.com}]}
          a-b: {image: x, x-http: [{host: two.example.com}]}
        """
    first, second = (dict(routing_of(spec).labels) for spec in load(text).spec.services)
    assert first
    assert first.keys().isdisjoint(second)
    with pytest.raises(Rejected, match="also the name of a task of 'shop_php7'"):
        check_stack(load("services: {php7: {image: x}, php7.4: {image: x}}").spec)
