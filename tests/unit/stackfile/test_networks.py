"""Tests for a stack's networks: which are created, which are external, and service aliases."""

from __future__ import annotations

import pytest

from skep.domain.spec.service import (
    EndpointMode,
    ExposedPort,
    NetworkSpec,
    NetworkUse,
    Port,
    Protocol,
    ProxyProtocol,
)
from skep.stackfile import ReadOptions, read, stack_values
from tests.unit.stackfile.files import aliases_by_service, load, load_errors, service, texts


def test_service_without_networks_joins_default_network() -> None:
    text = """\
        services:
          a: {command: x}
          b: {command: x, networks: }
          c: {command: x, networks: []}
          d: {command: x, networks: {}}
        """
    assert aliases_by_service(text) == {name: {"shop_default": (name,)} for name in "abcd"}
    assert load(text).spec.networks == (NetworkSpec(name="shop_default"),)


def test_unused_networks_are_not_created() -> None:
    text = """\
        networks: {front: , back: , outside: {external: true}}
        services:
          a: {command: x, networks: [front]}
        """
    stack = load(text)
    assert [network.name for network in stack.spec.networks] == ["shop_front"]
    assert stack.notes == (
        "a.yml:1:21: this network is not used by any service and will not be created",
    )


def test_aliases_include_the_short_service_name() -> None:
    text = """\
        networks: {front: , back: }
        services:
          web: {command: x, networks: {front: {aliases: [www, web, www]}, back: , default: {}}}
        """
    assert aliases_by_service(text) == {
        "web": {"shop_back": ("web",), "shop_default": ("web",), "shop_front": ("web", "www")}
    }


def test_network_order_is_irrelevant() -> None:
    files = [
        f"networks: {{front: , back: }}\n{service(f'networks: {order}')}"
        for order in ("[front, back]", "[back, front]", "{front: {aliases: []}, back: }")
    ]
    assert (
        aliases_by_service(files[0]) == aliases_by_service(files[1]) == aliases_by_service(files[2])
    )
    assert load(files[0]).spec == load(files[1]).spec


@pytest.mark.parametrize(
    ("definition", "name", "is_created"),
    [
        ("", "shop_net", True),
        ("{}", "shop_net", True),
        ("{name: backbone}", "backbone", True),
        ("{external: false}", "shop_net", True),
        ("{external: true}", "net", False),
        ("{external: true, name: backbone}", "backbone", False),
        ("{external: {name: backbone}}", "backbone", False),
        ("{external: true, ipam: {}, labels: {}}", "net", False),
        ("{name: '${N}bone'}", "backbone", True),
    ],
)
def test_network_names(definition: str, name: str, is_created: bool) -> None:
    text = f"networks: {{net: {definition}}}\n{service('networks: [net]')}"
    spec = load(text, N="back").spec
    assert spec.services[0].task.networks == (NetworkUse(network=name, aliases=("a",)),)
    assert [network.name for network in spec.networks] == ([name] if is_created else [])


def test_default_network_can_be_external() -> None:
    text = f"networks: {{default: {{external: true, name: public}}}}\n{service()}"
    assert aliases_by_service(text) == {"a": {"public": ("a",)}}
    assert load(text).spec.networks == ()


@pytest.mark.parametrize(
    ("driver_opts", "options", "is_encrypted"),
    [
        ("{encrypted: }", (), True),
        ("{encrypted: ''}", (), True),
        ("{encrypted: 'true', a: 1}", (("a", "1"),), True),
        ("{encrypted: false}", (), False),
        ("{com.docker.network.driver.mtu: 1450}", (("com.docker.network.driver.mtu", "1450"),), 0),
    ],
)
def test_driver_options(driver_opts: str, options: object, is_encrypted: bool) -> None:
    (network,) = load(
        f"networks: {{default: {{driver_opts: {driver_opts}}}}}\n{service()}"
    ).spec.networks
    assert (network.options, network.is_encrypted) == (options, bool(is_encrypted))


@pytest.mark.parametrize(
    ("network", "expected"),
    [
        (
            "{driver: macvlan}",
            "a.yml:1:30: driver 'macvlan' does not support multi-node networks",
        ),
        ("{driver: [a]}", "a.yml:1:30: driver must be a string, got a list"),
        ("{driver_opts: {encrypted: maybe}}", "encrypted must be true or false, got 'm"),
        ("{enable_ipv4: false}", "a.yml:1:35: IPv6-only networks are not supported"),
        ("{attachable: 2}", "attachable must be true or false"),
        ("{external: maybe}", "external must be true or false"),
        ("{external: {nam: x}}", "unknown key 'nam' in external; did you mean 'name'?"),
        ("{external: true, name: 'a b'}", "a.yml:1:12: 'a b' is not a valid network name"),
        ("{name: ''}", ""),
        ("{nam: x}", "unknown key 'nam' in a network; did you mean 'name'?"),
        ("{ipam: {driver: x}}", "a.yml:1:37: ipam driver 'x' is not supported"),
        ("{ipam: {options: {a: b}}}", "'options' is not supported"),
        ("{ipam: {config: {subnet: 10.1.0.0/16}}}", "config must be a list, got a map"),
        (
            "{ipam: {config: [{subnet: 10.1.0.0}]}}",
            "invalid prefix length /32 in 10.1.0.0: must be between",
        ),
        (
            "{ipam: {config: [{subnet: 10.1.2.3/24}]}}",
            "is not in canonical form",
        ),
        ("{ipam: {config: [{subnet: fd00}]}}", "is not an IPv4 network such as"),
        ("{ipam: {config: [{gateway: 10.1.0.1}]}}", "requires a subnet that contains it"),
        (
            "{ipam: {config: [{subnet: 10.1.0.0/24, gateway: 10.2.0.1}]}}",
            "a.yml:1:28: ipam: 10.2.0.1 is not a host address",
        ),
        ("{ipam: {config: [{subnet: 10.1.0.0/24, gateway: x}]}}", "'x' is not an IPv4 address"),
        (
            "{ipam: {config: [{subnet: 10.1.0.0/24}, {subnet: 10.2.0.0/24}]}}",
            "only one IPv4 subnet per network is supported; remove the others",
        ),
        (
            "{ipam: {config: [{subnet: 10.1.0.0/30}]}}",
            "a.yml:1:28: ipam: invalid prefix length /30 in 10.1.0.0/30: must be between /8 and "
            "/29",
        ),
        (
            "{ipam: {config: [{subnet: 10.1.0.0/24, gateway: 10.1.0.255}]}}",
            "a.yml:1:28: ipam: 10.1.0.255 is not a host address in 10.1.0.0/24; use one such as",
        ),
        ("{name: ingress}", "a.yml:1:28: name: 'ingress' is reserved for the built-in network"),
        ("{driver_opts: {a b: c}}", "a.yml:1:35: driver_opts: 'a b' is not a valid label name"),
        ("[a]", "a.yml:1:21: default must be a map, got a list"),
    ],
)
def test_invalid_network_is_rejected(network: str, expected: str) -> None:
    text = f"networks: {{default: {network}}}\n{service()}"
    if not expected:
        assert load(text).spec.networks == (NetworkSpec(name="shop_default"),)
        return
    (line, *rest) = load_errors(text)
    assert expected in line
    assert rest == []


def test_duplicate_network_name_is_rejected_with_both_locations() -> None:
    text = f"networks: {{a: {{name: shop_b}}, b: }}\n{service('networks: [a, b]')}"
    assert load_errors(text) == [
        "a.yml:1:31: network 'shop_b' is already defined at a.yml:1:12; remove one, or give it a "
        "different 'name'"
    ]


@pytest.mark.parametrize(
    ("networks", "expected"),
    [
        (
            "[bakc]",
            "a.yml:5:16: network 'bakc' is not defined in the top-level 'networks:' section; did "
            "you mean 'back'?",
        ),
        ("{bakc: }", "a.yml:5:16: network 'bakc' is not defined"),
        (
            "[other]",
            "a.yml:5:16: network 'other' is not defined in the top-level 'networks:' section; add "
            "it",
        ),
        ("x", "networks must be a map, got a single value"),
        ("[[a]]", "a.yml:5:16: networks[0] must be a string, got a list"),
        ("{back: [x]}", "back must be a map, got a list"),
        ("{back: {aliases: x}}", "aliases must be a list"),
        ("{back: {aliases: ['a b']}}", "a.yml:5:33: aliases: 'a b' is not a valid DNS name"),
        ("{back: {alias: [a]}}", "unknown key 'alias' in back; did you mean"),
        ("{back: {interface_name: x}}", "a.yml:5:23: 'interface_name' is not supported"),
        ("{back: {link_local_ips: [169.254.0.1]}}", "'link_local_ips' is not supported"),
    ],
)
def test_invalid_network_attachment_is_rejected(networks: str, expected: str) -> None:
    (line, *rest) = load_errors(f"networks: {{back: }}\n{service(f'networks: {networks}')}")
    assert expected in line
    assert rest == []


def test_network_error_is_reported_once() -> None:
    text = f"networks: {{back: {{driver: macvlan}}}}\n{service('networks: [back]')}"
    assert len(load_errors(text)) == 1


def test_network_locations_are_recorded_for_manager_errors() -> None:
    text = f"networks: {{back: {{name: b}}}}\n{service('networks: [back, default]')}"
    stack = read(texts(text), ReadOptions({}, name="shop"))
    assert stack.locations["network", "b"] == "a.yml:1:12"


# ----------------------------------------------------------------------- modes and ports


def test_dnsrr_endpoint_mode() -> None:
    stack = load(service("deploy: {endpoint_mode: dnsrr}", "expose: [80, 53/udp, 80, '90-91']"))
    assert stack.only.endpoint_mode is EndpointMode.DNSRR
    assert stack.only.exposed == (
        ExposedPort(target=80),
        ExposedPort(target=53, protocol=Protocol.UDP),
        ExposedPort(target=90),
        ExposedPort(target=91),
    )
    ports = "ports: [{target: 80, published: 80, mode: host}]"
    assert load(service("deploy: {endpoint_mode: dnsrr}", ports)).only.ports
    assert load_errors(service("ports: ['80:80']", "deploy: {endpoint_mode: dnsrr}")) == [
        "a.yml:5:29: deploy.endpoint_mode: 'dnsrr' cannot be used with ports published in ingress "
        "mode; use 'vip', or publish them in 'host' mode"
    ]


def test_tcp_and_udp_ports_do_not_conflict() -> None:
    spec = load(service("ports: ['53:53', '53:53/udp', {target: 54, protocol: UDP}]")).only
    assert spec.ports == (
        Port(target=53, published=53),
        Port(target=53, published=53, protocol=Protocol.UDP),
        Port(target=54, protocol=Protocol.UDP),
    )
    assert (
        "already published at a.yml:4:13"
        in load_errors(service("ports: ['53:53/udp', '53:54/udp']"))[0]
    )


@pytest.mark.parametrize(
    ("setting", "sends", "accepts"),
    [
        ("v1", ProxyProtocol.V1, False),
        ("none", ProxyProtocol.NONE, False),
        ("{send: v2, accept: true}", ProxyProtocol.V2, True),
        ("{accept: yes}", ProxyProtocol.NONE, True),
        ("{send: '${V}'}", ProxyProtocol.V1, False),
    ],
)
def test_proxy_protocol(setting: str, sends: ProxyProtocol, accepts: bool) -> None:
    spec = load(service(f"ports: [{{target: 80, x-proxy-protocol: {setting}}}]"), V="v1").only
    (port,) = spec.ports
    assert (port.proxy_protocol, port.accepts_proxy_protocol) == (sends, accepts)


def test_attachment_driver_options_are_parsed_but_rejected_on_deploy() -> None:
    text = "networks: {back: }\n" + service("networks: {back: {driver_opts: {mtu: 1400}}}")
    options = ReadOptions({}, name="shop", for_deploy=False)
    stack = read(texts(text), options)
    (use,) = stack.spec.services[0].task.networks
    assert use.driver_options == (("mtu", "1400"),)
    assert stack_values(stack.spec)["services"]["a"]["networks"] == {
        "back": {"driver_opts": {"mtu": "1400"}}
    }
    (line,) = load_errors(text)
    assert line.endswith("the 'overlay' driver has no per-service option 'mtu'; remove it")
