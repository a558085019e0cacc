"""Service discovery, virtual IPs and isolation as seen from tasks, in both data planes."""

from __future__ import annotations

import contextlib
import re
import sys

import pytest

from skep.client import ClientError
from skep.discovery.local import core
from skep.domain.base import replace
from skep.domain.rows.nodes import ENCRYPTION_ATTRIBUTE, REASON_SUFFIX
from skep.domain.spec.service import EndpointMode, ExposedPort, NetworkSpec, NetworkUse, StackSpec
from tests.support.local_cluster import ROOT, eventually, kill_pid
from tests.support.netcluster import PEER, TARGET, Agent, CommandFailed, Net, ingress
from tests.support.packets import VNI, PacketCapture

NOTICED_S = 10.0


def test_service_has_one_vip_and_tasks_have_individual_addresses(net: Net) -> None:
    front = net.network()
    (echo,) = net.start(net.spec("echo", on=[NetworkUse(network=front, aliases=("www",))]))
    agent = net.agent(front)
    (vip,) = agent.names(echo)
    assert agent.names("www") == [vip]
    (task,) = agent.names(f"tasks.{echo}")
    assert task != vip
    assert agent.names(f"{echo}.1") == [task]

    for replicas in (3, 1):
        net.scale(echo, replicas)
        assert agent.names(echo) == [vip]
        assert len(agent.names(f"tasks.{echo}")) == replicas
        expected = {f"{echo}.{slot}" for slot in range(1, replicas + 1)}
        assert set(agent.greeted(vip, 9)) == expected
        assert len(agent.names("tasks.www")) == replicas
    assert set(agent.greeted(echo, 3)) == {f"{echo}.1"}


def test_a_full_network_grows_while_its_tasks_run(net: Net) -> None:
    if not net.is_kernel:
        pytest.skip("the relay data plane has no per-network addresses")
    front = net.network(subnet="10.77.0.0/29")
    old = net.peers("old", on=[front])
    agent = net.agent(front)
    # One of five addresses is left, and a service with one task needs two.
    new = net.create(net.spec("new", on=[front]))
    net.sdk.networks.update(front, subnets_added=["10.77.1.0/24"])
    net.sdk.wait_converged([new.id], timeout_s=60.0)
    net.settle()
    (address,) = agent.names(f"tasks.{new.name}")
    assert address.startswith("10.77.1.")
    assert agent.greeted(address) == agent.greeted(new.name) == [f"{new.name}.1"]
    assert net.agent(front).greeted(old) == [f"{old}.1"]


def test_dnsrr_name_resolves_to_task_addresses(net: Net) -> None:
    front = net.network()
    spec = net.spec("direct", on=[front], replicas=3)
    (direct,) = net.start(replace(spec, endpoint_mode=EndpointMode.DNSRR))
    agent = net.agent(front)
    addresses = agent.names(direct)
    assert len(addresses) == 3
    assert agent.names(f"tasks.{direct}") == addresses
    firsts = {agent.do("resolve", name=direct)["addresses"][0] for _ in range(20)}
    assert len(firsts) > 1, "the addresses are always returned in the same order"
    assert {agent.greeted(address)[0] for address in addresses} == {
        f"{direct}.{n}" for n in (1, 2, 3)
    }


def test_unknown_name_returns_nxdomain_immediately(net: Net) -> None:
    agent = net.agent(net.network())
    response = agent.do("resolve", name="nobody")
    assert (response["rcode"], response["addresses"]) == (3, [])
    assert response["took_s"] < 0.5
    # A query for IPv6 addresses: the name exists, but has no record of that type.
    ipv6_response = agent.do("resolve", name=agent.name, kind=28)
    assert (ipv6_response["rcode"], ipv6_response["addresses"]) == (0, [])


def test_system_resolver_finds_service_names(net: Net) -> None:
    front = net.network()
    echo = net.peers("echo", on=[front])
    agent = net.agent(front)
    assert agent.do("look_up", name=echo) == agent.names(echo)


def test_short_names_resolve_within_stack(net: Net) -> None:
    stack, network = net.name("shop"), net.name("net")
    named = []
    for short in ("web", "db"):
        use = NetworkUse(network=f"{stack}_{network}", aliases=(short,))
        named.append(replace(net.spec(short, on=[use]), name=f"{stack}_{short}"))
    net.sdk.stacks.deploy(
        StackSpec(
            name=stack,
            services=tuple(named),
            networks=(NetworkSpec(name=f"{stack}_{network}"),),
        )
    )
    net.sdk.wait_converged(stack=stack, timeout_s=60.0)
    agent = net.agent(f"{stack}_{network}")
    assert agent.names("web") == agent.names(f"{stack}_web")
    assert agent.names("web") != agent.names("db")
    assert agent.greeted("db") == [f"{stack}_db.1"]
    net.remove(agent.name)
    net.sdk.stacks.remove(stack)


def test_short_name_on_shared_network_resolves_to_own_stack(net: Net) -> None:
    """A stack file's networks are sorted alphabetically, and names are looked up in that order."""
    shared = net.network("n")
    agents = []
    for letter in ("a", "z"):
        stack = net.name(letter)
        default_network, port = f"{stack}_default", net.port()
        parts = {"db": net.spec("db"), "api": net.spec("api", publish=[ingress(port)])}
        named = []
        for short, spec in parts.items():
            uses = tuple(
                NetworkUse(network=network, aliases=(short,))
                for network in sorted((default_network, shared))
            )
            exposed = (ExposedPort(target=TARGET),)
            placed = replace(spec.task, networks=uses)
            named.append(replace(spec, name=f"{stack}_{short}", task=placed, exposed=exposed))
        networks = (NetworkSpec(name=default_network),)
        net.sdk.stacks.deploy(StackSpec(name=stack, services=tuple(named), networks=networks))
        agents.append((stack, Agent(f"{stack}_api", net.addresses["w1"], port)))
    for stack, _ in agents:
        net.sdk.wait_converged(stack=stack, timeout_s=60.0)
    net.settle()
    for stack, agent in agents:
        assert agent.greeted("db", 6) == [f"{stack}_db.1"] * 6
        assert agent.names("tasks.db") == agent.names(f"{stack}_db.1")
        (client_task,) = net.sdk.tasks.list(service=f"{stack}_api")
        resolution = (
            net.sdk.networks.diagnose(name="db", from_task=client_task.id).diagnoses[0].resolution
        )
        assert resolution is not None
        assert resolution.service == f"{stack}_db"
    (first, _), (_, last) = agents
    assert last.greeted(f"{first}_db") == [f"{first}_db.1"]
    for stack, _ in agents:
        net.sdk.stacks.remove(stack)


def test_names_resolve_only_on_attached_networks(net: Net) -> None:
    here, there = net.network(), net.network()
    near, far = net.start(net.spec("near", on=[here]), net.spec("far", on=[there]))
    inside, between = net.agents([here], [here, there], nodes=("w1", "w2"))
    assert inside.names(near)
    assert inside.is_unknown(far)
    assert between.greeted(near) == [f"{near}.1"]
    assert between.greeted(far) == [f"{far}.1"]


def test_networks_are_isolated(net: Net) -> None:
    if not net.is_kernel:
        pytest.skip("the relay data plane isolates names, not packets")
    here, there = net.network(), net.network()
    far = net.peers("far", on=[there], node="w2")
    inside, between = net.agents([here], [there], nodes=("w1", "w1"))
    (vip,), (task,) = between.names(far), between.names(f"tasks.{far}")
    assert between.greeted(task) == [f"{far}.1"]
    for address in (vip, task):
        # Addresses of other networks are routed externally, where something else may be listening.
        with pytest.raises(CommandFailed):
            inside.do("touch", host=address, port=TARGET, timeout_s=1.0)


def test_two_networks_may_have_the_same_addresses(net: Net) -> None:
    subnet = "10.99.7.0/24"
    here, there = net.network(subnet=subnet), net.network(subnet=subnet)
    near, far = net.start(
        net.spec("near", on=[here], node="w1"), net.spec("far", on=[there], node="w1")
    )
    for network, local_service, foreign_service in ((here, near, far), (there, far, near)):
        for agent in net.agents([network], nodes=("w1", "w2")):
            assert set(agent.greeted(local_service, 3)) == {f"{local_service}.1"}
            assert agent.is_unknown(foreign_service)
            (task,) = agent.names(f"tasks.{local_service}")
            assert agent.greeted(task) == [f"{local_service}.1"]


def test_a_service_reaches_itself_by_its_own_name(net: Net) -> None:
    front = net.network()
    agent = net.agent(front)
    assert set(agent.greeted(agent.name, 3)) == {f"{agent.name}.1"}


def test_udp_replies_come_from_vip(net: Net) -> None:
    front = net.network()
    echo = net.peers("echo", on=[front], replicas=3)
    agent = net.agent(front)
    for is_connected in (True, False):
        replies = agent.do("udp", host=echo, port=TARGET, count=12, is_connected=is_connected)
        assert {words[0] for words in replies} == {f"{echo}.{n}" for n in (1, 2, 3)}
        assert [words[-1] for words in replies] == [f"n{n}" for n in range(12)]


def test_documented_command_joins_task_network(net: Net) -> None:
    if not net.is_kernel:
        pytest.skip("tasks have no network namespaces in the relay data plane")
    front = net.network()
    echo, at_home = net.start(net.spec("echo", on=[front]), net.spec("home", on=[front], node="w1"))
    (task,) = net.sdk.tasks.list(service=at_home)
    (vip,) = net.agent(front).names(echo)
    text = " ".join((ROOT / "docs/contributing/data-plane.md").read_text().split())
    match = re.search(r"`sh -c '(echo \$\$ > [^`]*) curl [^`]*'`", text)
    assert match is not None
    script = match[1].replace("/N/", f"/{task.node_id}/").replace("/T", f"/{task.id}")
    program = (
        f"from netpeer import *; print(greet({vip!r}, {TARGET})[0], *open('/proc/self/cgroup'))"
    )
    python = ("env", f"PYTHONPATH={PEER.parent}", sys.executable, "-S", "-c", program)
    result = net.on("w1", "sh", "-c", f'{script} "$@"', "sh", *python)
    assert result.stdout.startswith(f"{echo}.1 "), result.stderr
    # It must not be in the parent cgroup, which contains the cgroups of tasks and containers with
    # limits.
    assert f"::/skep/{task.node_id}/net.tasks\n" in result.stdout


def test_task_cannot_reach_cluster_ports(net: Net) -> None:
    if not net.is_kernel:
        pytest.skip("tasks use the host network in the relay data plane")
    front, port = net.network(), net.port()
    echo = net.peers("echo", on=[front], publish=[ingress(port)])
    agent = net.agent(front)
    assert agent.greeted(echo) == [f"{echo}.1"]
    # Check first that the same request succeeds where it is allowed.
    worker_address = net.addresses["w2"]
    assert echo in agent.do("intrude", host=worker_address, port=port, is_secured=False)
    ports = core.Ports()
    manager_ports = (ports.control, ports.raft, ports.manager_metrics)
    worker_ports = (ports.agent_metrics, ports.netproxy_metrics)
    for name, address in net.addresses.items():
        for number in manager_ports if name.startswith("m") else worker_ports:
            for is_secured in (False, True):
                with contextlib.suppress(CommandFailed):
                    response = agent.do("intrude", host=address, port=number, is_secured=is_secured)
                    assert response == "", (name, number)


def test_dns_records_follow_replaced_tasks(net: Net) -> None:
    front = net.network()
    echo = net.peers("echo", on=[front], replicas=2)
    agent = net.agent(front)
    before = agent.names(f"tasks.{echo}")
    kill_pid(net.pids(echo)[f"{echo}.1"])

    def are_records_updated() -> bool:
        after = agent.names(f"tasks.{echo}")
        return len(after) == 2 and after != before

    eventually(are_records_updated, NOTICED_S, "the new task's address")
    assert set(agent.greeted(echo, 6)) == {f"{echo}.1", f"{echo}.2"}


def test_encrypted_network_traffic_is_not_visible_between_nodes(net: Net) -> None:
    notes = [dict(net.sdk.nodes.get(name).description.attributes) for name in net.workers]
    reasons = [
        attributes[ENCRYPTION_ATTRIBUTE + REASON_SUFFIX]
        for attributes in notes
        if "network.wireguard-key" not in attributes
    ]
    if reasons:
        with pytest.raises(ClientError, match="no node supports encryption"):
            net.network("secret", is_encrypted=True)
        pytest.skip(reasons[0])
    front = net.network("secret", is_encrypted=True)
    echo = net.peers("echo", on=[front], node="w2")
    agent = net.agent(front, node="w1")
    vni = net.sdk.networks.get(front).network.vni
    assert vni is not None
    with PacketCapture(net.namespace("w1")) as wire:
        assert agent.greeted(echo, 5) == [f"{echo}.1"] * 5
        in_the_clear = {frame[VNI] for frame in wire.udp(4789)}
        assert vni.to_bytes(3, "big") not in in_the_clear
        assert wire.udp(51820)
    assert net.problems() == []
