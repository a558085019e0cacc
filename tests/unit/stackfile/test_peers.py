"""Tests for the names and addresses by which the services of a stack reach each other."""

from __future__ import annotations

import pytest

from skep.domain.checks.service import check_stack
from skep.domain.own_names import find_checked_names
from skep.domain.spec.routing import routing_of
from skep.errors import Rejected
from skep.stackfile.preview import read_preview
from skep.stackfile.stack import ReadOptions, StackText
from tests.unit.stackfile.files import aliases_by_service, append_text, load, load_errors

DNSRR = "a: {image: x, deploy: {endpoint_mode: dnsrr, replicas: 2}, healthcheck: {test: %s}}"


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
        ("a: {image: x, links: [b]}", "not part of this deploy"),
        ("a: {image: x, links: [b]}, b: {image: x, network_mode: none}", "share no network"),
        ("a: {image: x, external_links: [redis]}", "resolves only if a Skep service"),
        ("a: {image: x, container_name: b}, b: {image: x}", "resolves to that service instead"),
        (DNSRR % "'curl http://a/'", "must use 'tasks.a'"),
        (DNSRR % "/check.sh", "can reach another replica"),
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


def test_circular_links_need_no_action() -> None:
    stack = load("services: {a: {image: x, links: [b]}, b: {image: x, links: [a]}}")
    assert not stack.warnings
    assert "start order" in stack.notes[0]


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
    stack = load("services: {a: {image: x, ports: ['80:80', '[::]:80:80']}}")
    assert len(stack.spec.services[0].ports) == 1
    stack = load("services: {a: {image: x, ports: ['0.0.0.0:80:80', '[::]:80:80']}}")
    assert [port.host_ip for port in stack.spec.services[0].ports] == ["0.0.0.0", "::"]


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


def test_link_alias_is_hidden_from_other_stacks() -> None:
    text = """\
        networks: {proxy: {external: true}}
        services:
          web: {image: x, networks: [default, proxy], links: ["db:mysql"]}
          db: {image: x, networks: [default, proxy]}
        """
    assert aliases_by_service(text)["db"] == {"proxy": ("db",), "shop_default": ("db", "mysql")}


@pytest.mark.parametrize(
    ("command", "is_host"),
    [
        ("curl http://a/", True),
        ("curl http://me:secret@a:9200", True),
        ("pg_isready -h ${HOST}", True),
        ("nc -z -w 1 a 80", True),
        ("probe -addr a:50051", True),
        ("pg_isready -U a", False),
        ("gosu a check", False),
        ("curl -u a:secret http://a:secret@localhost/a", False),
    ],
)
def test_dnsrr_name_keeps_leading_to_peers_unless_it_is_checked(
    command: str, is_host: bool
) -> None:
    (spec,) = load(f"services: {{{DNSRR % 'check'}}}").spec.services
    names = find_checked_names(spec, ("CMD-SHELL", command), (("HOST", "a"),))
    assert names == (("a",) if is_host else ())


def test_preview_warns_that_it_has_no_fixed_address() -> None:
    text = "services: {a: {image: x, networks: {default: {ipv4_address: 10.1.2.3}}}}"
    warnings: list[str] = []
    options = ReadOptions(environ={}, name="shop", warn=append_text(warnings))
    read_preview([StackText("compose.yaml", text)], options, "pr")
    assert "does not get the address 10.1.2.3" in warnings[-1]
