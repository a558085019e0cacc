"""Tests for spec validation, which reports the path of the invalid field, and for constraints."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import replace
from skep.domain.checks.service import (
    check_address_pools,
    check_network,
    check_service,
    check_stack,
)
from skep.domain.options.constraints import Constraint, is_met, parse_constraint
from skep.domain.rows.nodes import NodeDescription, NodeRole
from skep.domain.spec.jobs import Schedule
from skep.domain.spec.service import (
    ExposedPort,
    HealthCheck,
    LogPolicy,
    NetworkSpec,
    NetworkUse,
    Placement,
    Port,
    PortMode,
    Protocol,
    ProxyProtocol,
    Resources,
    RestartPolicy,
    ServiceMode,
    ServiceSpec,
    StackSpec,
)
from skep.errors import Rejected
from tests.unit.manager.build import node, service_spec


def with_run(**changes: Any) -> ServiceSpec:
    base = service_spec()
    return replace(base, task=replace(base.task, run=replace(base.task.run, **changes)))


def with_task(**changes: Any) -> ServiceSpec:
    base = service_spec()
    return replace(base, task=replace(base.task, **changes))


def health(**changes: Any) -> ServiceSpec:
    return with_run(health=HealthCheck(**{"test": ("CMD", "true"), **changes}))


INVALID_SERVICES: list[tuple[ServiceSpec, str, str]] = [
    (
        replace(service_spec(), written_defaults=("UpdateConfig", "Other")),
        "spec.written_defaults",
        "'Other' is not a known default",
    ),
    (service_spec(""), "spec.name", "a name is required"),
    (service_spec("a" * 64), "spec.name", "up to 63 letters"),
    *[
        (service_spec(name), "spec.name", "is not a valid")
        for name in ("-x", "x-", "x_", "a..b", "ä", "a b")
    ],
    # Rejected quickly, even though Swarm's regular expression is slow on this input.
    (service_spec("a" * 62 + "."), "spec.name", "is not a valid"),
    *[
        (
            service_spec(ports=(Port(target=80, host_ip=address),)),
            "spec.ports[0].host_ip",
            "not a valid host IP address",
        )
        # Only the canonical form of an address is accepted, or equal ports could look different.
        for address in ("localhost", "0::0", "0:0::1")
    ],
    *[
        (
            service_spec(mode=ServiceMode.REPLICATED_JOB, schedule=schedule),
            f"spec.schedule.{field}",
            text,
        )
        for schedule, field, text in (
            (Schedule(cron=""), "cron", "five fields, not 0"),
            (Schedule(cron="@daily", zone=""), "zone", "unknown time zone ''"),
        )
    ],
    (service_spec(replicas=-1), "spec.replicas", "-1 is not between 0 and 10000"),
    (service_spec(replicas=10_001), "spec.replicas", "not between"),
    (
        service_spec(mode=ServiceMode.GLOBAL, replicas=0),
        "spec.replicas",
        "one task on each eligible node",
    ),
    (service_spec(labels=tuple((f"{n:02}", "") for n in range(65))), "spec.labels", "limit is 64"),
    (service_spec(labels=(("a", "x" * 300_000),)), "spec", "the limit is 262144"),
    (service_spec(ports=(Port(target=0),)), "spec.ports[0].target", "invalid port"),
    (service_spec(ports=(Port(target=65536),)), "spec.ports[0].target", "invalid port"),
    (
        service_spec(ports=(Port(target=1), Port(target=1, published=0))),
        "spec.ports[1].published",
        "invalid port",
    ),
    (
        service_spec(ports=(Port(target=1, published=5), Port(target=2, published=5))),
        "spec.ports[1].published",
        "published twice",
    ),
    (with_task(engine="rocket"), "spec.task.engine", "unknown engine"),
    (with_run(command=()), "spec.task.run.command", "nothing to run"),
    (with_run(command=(), image="nginx"), "spec.task.run.command", "requires a container engine"),
    (with_run(args=("a\0b",)), "spec.task.run.command[1]", "NUL"),
    (with_run(env=(("A", "x" * 140_000),)), "spec.task.run.env", "the limit is 131072"),
    (with_run(env=(("", "x"),)), "spec.task.run.env[0]", "invalid environment variable name"),
    (with_run(env=(("A=B", "x"),)), "spec.task.run.env.A=B", "invalid environment variable name"),
    (with_run(env=(("A", "\0"),)), "spec.task.run.env.A", "value must not contain a NUL"),
    (with_run(command=("", "x")), "spec.task.run.command", "name must not be empty"),
    (with_run(stop_grace_ns=-1), "spec.task.run.stop_grace_ns", "must be at least 0s"),
    (with_run(drain_timeout_ns=-1), "spec.task.run.drain_timeout_ns", "must be at least 0s"),
    (with_run(log=LogPolicy(max_files=0)), "spec.task.run.log.max_files", "0 is not between 1"),
    (health(test=()), "spec.task.run.health.test", "must start"),
    (health(test=("RUN", "x")), "spec.task.run.health.test", "must start"),
    (health(test=("CMD",)), "spec.task.run.health.test", "requires a command"),
    (health(test=("CMD-SHELL", "a", "b")), "spec.task.run.health.test", "exactly one"),
    (health(interval_ns=999_999), "spec.task.run.health.interval_ns", "must be at least 1ms"),
    (health(timeout_ns=0), "spec.task.run.health.timeout_ns", "must be at least 1ms"),
    (
        health(start_interval_ns=0),
        "spec.task.run.health.start_interval_ns",
        "must be at least 1ms",
    ),
    (health(start_period_ns=-1), "spec.task.run.health.start_period_ns", "must be at least 0s"),
    (health(retries=0), "spec.task.run.health.retries", "0 is not between 1"),
    (
        with_task(limits=Resources(cpu_nano=999_999)),
        "spec.task.limits.cpu_nano",
        "must be at least",
    ),
    (
        with_task(reservations=Resources(memory_bytes=4 * 1024 * 1024 - 1)),
        "spec.task.reservations.memory_bytes",
        "must be at least",
    ),
    (with_task(limits=Resources(pids=0)), "spec.task.limits.pids", "0 is not between 1"),
    (
        with_task(restart=RestartPolicy(delay_ns=-1)),
        "spec.task.restart.delay_ns",
        "must be at least 0s",
    ),
    (
        with_task(restart=RestartPolicy(window_ns=-1)),
        "spec.task.restart.window_ns",
        "must be at least 0s",
    ),
    (
        with_task(restart=RestartPolicy(max_attempts=-1)),
        "spec.task.restart.max_attempts",
        "-1 is not",
    ),
    (
        with_task(placement=Placement(constraints=("node.id == x", "node ~ y"))),
        "spec.task.placement.constraints[1]",
        "no operator",
    ),
]


@pytest.mark.slow
@pytest.mark.parametrize(("spec", "field", "text"), INVALID_SERVICES)
def test_invalid_service_is_rejected_with_field_path(
    spec: ServiceSpec, field: str, text: str
) -> None:
    with pytest.raises(Rejected) as caught:
        check_service(spec)
    assert caught.value.field == field
    assert str(caught.value).startswith(f"{field}: ")
    assert text in str(caught.value)


VALID_SERVICES = [
    *[service_spec(name) for name in ("a-b_c", "A1", "x", "a" * 63, "a--b")],
    service_spec(replicas=0),
    service_spec(mode=ServiceMode.GLOBAL),
    service_spec(ports=(Port(target=1), Port(target=1))),
    health(test=("NONE",), start_period_ns=0),
    with_task(restart=RestartPolicy(delay_ns=0, max_attempts=0, window_ns=0)),
    with_task(limits=Resources(cpu_nano=1_000_000, memory_bytes=4 * 1024 * 1024, pids=1)),
    with_run(image="nginx:1"),
    with_run(stop_grace_ns=0),
    with_run(drain_timeout_ns=0),
]


@pytest.mark.slow
@pytest.mark.parametrize("spec", VALID_SERVICES)
def test_valid_service_is_accepted(spec: ServiceSpec) -> None:
    check_service(spec)


def test_stack_is_validated_across_services() -> None:
    duplicate = StackSpec(name="shop", services=(service_spec("a"), service_spec("a")))
    port = (Port(target=1, published=80),)
    port_conflict = StackSpec(
        name="shop", services=(service_spec("a", ports=port), service_spec("b", ports=port))
    )
    for stack, field, text in (
        (StackSpec(name="-"), "spec.name", "is not a valid"),
        (duplicate, "spec.services[1].name", "duplicate service name 'a'"),
        (port_conflict, "spec.services[1].ports", "already published by 'a'"),
    ):
        with pytest.raises(Rejected, match=text) as caught:
            check_stack(stack)
        assert caught.value.field == field
    check_stack(StackSpec(name="empty"))


# ------------------------------------------------------------------------------ constraints


@pytest.mark.slow
@pytest.mark.parametrize(
    "text",
    [
        "",
        " ",
        "nodeabc",
        "node.id ~ abc",
        "1node==a2",
        "no de== node1",
        "no*de==node1",
        "==node1",
        "node.id==",
        "node.id== ",
        "no$de==node1",
        "node.id!=b==c",
        "node.id==b!=c",
        "node.id==a,b",
        "node.id=={x}",
        "node.id==ä",
        # Swarm accepts these, but no node ever matches them.
        "node==node1",
        "_node==_node1",
        "node.labels.==x",
        "engine.labels.==x",
        "node.abc.bcd!=high",
    ],
)
def test_invalid_constraint_is_rejected(text: str) -> None:
    with pytest.raises(Rejected, match="constraint"):
        parse_constraint(text)


@pytest.mark.parametrize(
    ("text", "key", "is_equal", "value"),
    [
        (" node.id == node1", "node.id", True, "node1"),
        ("NoDe.Id!=node1", "NoDe.Id", False, "node1"),
        ("node.hostname==[a-b]+c*(n|b)/", "node.hostname", True, "[a-b]+c*(n|b)/"),
        ("node.hostname==node 1", "node.hostname", True, "node 1"),
        ("node.labels.com.example-x_y==z", "node.labels.com.example-x_y", True, "z"),
    ],
)
def test_constraint_is_parsed_like_swarm(text: str, key: str, is_equal: bool, value: str) -> None:
    assert parse_constraint(text) == Constraint(key=key, is_equal=is_equal, value=value)


HOST = node(
    "n-1",
    labels=(("Zone", "A"), ("disk", "SSD")),
    role=NodeRole.WORKER,
    description=NodeDescription(
        hostname="Node-1",
        address="186.17.9.41",
        os="linux",
        arch="x86_64",
        attributes=(("engine.labels.disk", "nvme"),),
    ),
)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "is_true"),
    [
        ("node.id == n-1", True),
        ("node.id == n", False),
        ("node.id != n", True),
        ("node.hostname == nODE-1", True),
        ("node.hostname != node-1", False),
        ("node.hostname == node-*", False),
        ("node.ip == 186.17.9.41", True),
        ("node.ip != 186.17.9.41", False),
        ("node.ip == 186.17.9.42", False),
        ("node.role == WORKER", True),
        ("node.role == manager", False),
        ("node.role != worker-manager", True),
        ("node.platform.os == Linux", True),
        ("node.platform.arch == amd64", False),
        ("node.labels.disk == ssd", True),
        ("node.labels.disk != ssd", False),
        ("node.labels.Disk == ssd", False),
        ("NODE.LABELS.Zone == a", True),
        ("node.labels.none == x", False),
        ("node.labels.none != x", True),
        ("engine.labels.disk == NVMe", True),
        ("Engine.Labels.disk != nvme", False),
        ("engine.labels.Disk == nvme", False),
        ("engine.labels.none != x", True),
    ],
)
def test_constraint_matching(text: str, is_true: bool) -> None:
    assert is_met(parse_constraint(text), HOST) is is_true


def test_hostname_constraint_falls_back_to_node_name() -> None:
    bare = node("n-1", description=NodeDescription(hostname=""))
    assert is_met(parse_constraint("node.hostname == n-1"), bare)
    assert is_met(parse_constraint("node.platform.os != linux"), bare)


# ---------------------------------------------------------------------------------- networks


def udp(**changes: Any) -> Port:
    return Port(**{"target": 53, "published": 53, "protocol": Protocol.UDP, **changes})


def use(name: str = "back", *aliases: str) -> NetworkUse:
    return NetworkUse(network=name, aliases=aliases)


INVALID_NETWORK_USES: list[tuple[ServiceSpec, str, str]] = [
    (with_task(networks=(use("a"), use("a"))), "spec.task.networks[1].network", "duplicate"),
    (with_task(networks=(use("a..b"),)), "spec.task.networks[0].network", "is not a valid"),
    (
        with_task(networks=(use("ingress"),)),
        "spec.task.networks[0].network",
        "joins it automatically",
    ),
    *[
        (with_task(networks=(use("a", "ok", bad),)), "spec.task.networks[0].aliases[1]", "DNS name")
        for bad in ("", "a b", "-a", "a..b", "a.", "x" * 64, ".".join(["x" * 60] * 5))
    ],
    (
        with_task(networks=tuple(use(f"n{n}") for n in range(16))),
        "spec.task.networks",
        "too many networks: 16, the limit is 15",
    ),
    (
        with_task(networks=(use("a", *[f"x{n}" for n in range(65)]),)),
        "spec.task.networks[0].aliases",
        "too many aliases: 65",
    ),
    (
        service_spec(ports=(udp(proxy_protocol=ProxyProtocol.V2),)),
        "spec.ports[0]",
        "PROXY protocol requires TCP",
    ),
    (
        service_spec(ports=(udp(accepts_proxy_protocol=True),)),
        "spec.ports[0]",
        "publish the port as tcp",
    ),
    (
        service_spec(ports=(udp(), udp(target=54))),
        "spec.ports[1].published",
        "port 53/udp is published twice",
    ),
    # Reserved even on nodes without a manager, because any node can be promoted.
    (
        service_spec(ports=(Port(target=80, published=7410),)),
        "spec.ports[0].published",
        "Skep reserves ports 7410 to 7419",
    ),
    (
        service_spec(ports=(Port(target=80, published=7417, mode=PortMode.HOST),)),
        "spec.ports[0].published",
        "Skep reserves",
    ),
    (
        service_spec(ports=(udp(published=4789),)),
        "spec.ports[0].published",
        "Skep reserves port 4789/udp",
    ),
    (service_spec(exposed=(ExposedPort(target=0),)), "spec.exposed[0].target", "invalid port"),
    (
        service_spec(exposed=(ExposedPort(target=80), ExposedPort(target=80))),
        "spec.exposed[1].target",
        "80/tcp is exposed twice",
    ),
]


@pytest.mark.parametrize(("of", "field", "text"), INVALID_NETWORK_USES)
def test_invalid_service_networking_is_rejected(of: ServiceSpec, field: str, text: str) -> None:
    with pytest.raises(Rejected, match=text) as caught:
        check_service(of)
    assert caught.value.field == field


def test_tcp_and_udp_ports_do_not_conflict() -> None:
    both = (udp(protocol=Protocol.TCP, proxy_protocol=ProxyProtocol.V1), udp())
    exposed = (ExposedPort(target=80), ExposedPort(target=80, protocol=Protocol.UDP))
    check_service(service_spec(ports=both, exposed=exposed))
    first, second = service_spec("a", ports=both[:1]), service_spec("b", ports=both[1:])
    check_stack(StackSpec(name="s", services=(first, second)))
    with pytest.raises(Rejected, match="port 53/udp is already published by 'b'"):
        check_stack(StackSpec(name="s", services=(second, replace(second, name="c"))))
    host = replace(second, name="c", ports=(udp(mode=PortMode.HOST),))
    with pytest.raises(Rejected, match="port 53/udp is already published by"):
        check_stack(StackSpec(name="s", services=(host, second)))


def test_stack_services_can_publish_same_port_on_different_addresses() -> None:
    ports = [udp(host_ip=host) for host in ("127.0.0.1", "10.0.0.1", "")]
    a, b, c = (service_spec(name, ports=(port,)) for name, port in zip("abc", ports, strict=True))
    check_stack(StackSpec(name="s", services=(a, b)))
    for services in ((a, c), (c, b), (a, b, replace(b, name="d"))):
        with pytest.raises(Rejected, match="is already published by"):
            check_stack(StackSpec(name="s", services=services))


def test_service_can_have_multiple_aliases() -> None:
    check_service(with_task(networks=(use("a", "db", "db.example.com", "x_1"), use("b"))))


INVALID_NETWORKS: list[tuple[dict[str, Any], str, str]] = [
    ({"name": ""}, "name", "a name is required"),
    ({"name": "a..b"}, "name", "is not a valid"),
    ({"name": "ingress"}, "name", "choose another name"),
    ({"driver": "bridge"}, "driver", "unsupported network driver 'bridge': must be overlay"),
    ({"driver": ""}, "driver", "must be overlay"),
    ({"subnet": "10.0.0"}, "subnet", "not an IPv4 network such as"),
    ({"subnet": "fd00::/64"}, "subnet", "not an IPv4 network"),
    ({"subnet": "10.1.2.3/24"}, "subnet", r"use 10\.1\.2\.0/24"),
    ({"subnet": "10.1.2.0/255.255.255.0"}, "subnet", r"use 10\.1\.2\.0/24"),
    ({"subnet": "10.1.2.0"}, "subnet", "/32 in 10.1.2.0: must be between /8 and /29"),
    ({"subnet": "10.1.2.0/30"}, "subnet", "invalid prefix length /30"),
    ({"subnet": "0.0.0.0/7"}, "subnet", "invalid prefix length /7"),
    *[
        ({"subnet": subnet}, "subnet", "reserved address range")
        for subnet in ("127.3.0.0/16", "224.1.0.0/16", "0.1.0.0/16", "240.0.0.0/8")
    ],
    ({"gateway": "10.1.2.1"}, "gateway", "requires a subnet that contains it"),
    ({"subnet": "10.1.2.0/24", "gateway": "x"}, "gateway", "not an IPv4 address"),
    *[
        ({"subnet": "10.1.2.0/24", "gateway": gateway}, "gateway", r"such as 10\.1\.2\.1")
        for gateway in ("10.1.3.1", "10.1.2.0", "10.1.2.255")
    ],
    ({"labels": (("a b", ""),)}, "labels", "is not a valid label name"),
    ({"options": (("a", "\0"),)}, "options", "non-printable characters"),
]


@pytest.mark.slow
@pytest.mark.parametrize(("changes", "field", "text"), INVALID_NETWORKS)
def test_invalid_network_is_rejected(changes: dict[str, Any], field: str, text: str) -> None:
    network = NetworkSpec(**{"name": "back", **changes})
    with pytest.raises(Rejected, match=text) as caught:
        check_network(network)
    assert caught.value.field == f"spec.{field}"
    with pytest.raises(Rejected) as caught:
        check_stack(StackSpec(name="s", networks=(NetworkSpec(name="ok"), network)))
    assert caught.value.field == f"spec.networks[1].{field}"


@pytest.mark.parametrize("subnet", ["10.0.0.0/8", "192.168.7.8/29", "172.16.0.0/12", ""])
def test_valid_subnet_is_accepted(subnet: str) -> None:
    check_network(NetworkSpec(name="back", subnet=subnet))


@pytest.mark.parametrize(
    ("pools", "prefix", "field", "text"),
    [
        (("10.1.0.0/16", "10.2"), 24, "address_pools[1]", "not an IPv4 network"),
        (("10.1.0.1/16",), 24, "address_pools[0]", "use 10.1.0.0/16"),
        (("10.1.0.0/30",), 30, "address_pools[0]", "invalid prefix length /30"),
        (("224.0.0.0/8",), 24, "address_pools[0]", "reserved address range"),
        (
            ("10.1.0.0/16",),
            12,
            "subnet_prefix",
            "cannot allocate /12 subnets from pool 10.1.0.0/16",
        ),
        ((), 30, "subnet_prefix", "must be between 8 and 29"),
    ],
)
def test_invalid_address_pools_are_rejected(
    pools: tuple[str, ...], prefix: int, field: str, text: str
) -> None:
    with pytest.raises(Rejected, match=text) as caught:
        check_address_pools(pools, prefix)
    assert caught.value.field == field


def test_custom_address_pools_are_accepted() -> None:
    check_address_pools(("172.20.0.0/14", "192.168.0.0/16"), 26)
    check_address_pools((), 24)


def test_duplicate_network_name_in_stack_is_rejected() -> None:
    with pytest.raises(Rejected, match="duplicate network name 'a'"):
        check_stack(StackSpec(name="s", networks=(NetworkSpec(name="a"), NetworkSpec(name="a"))))
