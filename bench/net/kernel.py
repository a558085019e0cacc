"""Compare the kernel data plane with equivalent paths that bypass it.

Virtual IPs are measured between two tasks on the same network and node. This is the shortest path,
so it shows the overhead most clearly. The baseline is a second client to which no rule or BPF
program applies.

Published ports are measured from an external client, through one node and VXLAN, to a task on
another node. The baseline is a second pair of nodes that route packets to the task without any
rules. On a third pair, the first node performs SNAT and DNAT with conntrack, which is essentially
what Kubernetes and Docker Swarm do.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

from bench.net import load
from bench.net.figures import BULK, KEEP_ALIVE, LOADS, NEW, Aims, BadOutput, Sample, compare
from bench.net.load import BULK_PORT, WEB_PORT, Target, process_group, start_servers
from bench.report import Effort, Row, failed, skipped
from skep.domain.base import NodeId
from skep.domain.messages.endpoints import NodeEntry
from skep.errors import Rejected
from skep.netproxy.kernel.host.adapters.vxlan_filter import FilterManager
from skep.netproxy.kernel.ingress.adapters import mode as means
from skep.netproxy.kernel.ingress.adapters.ingress import DesiredIngress, Ingress
from skep.netproxy.kernel.ingress.core.return_routes import IngressLink, SourceRoute
from skep.netproxy.kernel.ingress.core.table import Egress, IngressPort
from skep.netproxy.kernel.links.adapters.tasks import TaskNamespace
from skep.netproxy.kernel.links.core.names import HOST_INGRESS
from skep.netproxy.kernel.links.core.overlays import Peer, TaskLink
from skep.netproxy.kernel.nft.adapters.nft import Nft
from skep.netproxy.kernel.vips.adapters import bpf_vips, modes, nft_vips
from skep.netproxy.kernel.vips.adapters.modes import BPF, NFT, VipMode
from skep.netproxy.kernel.vips.core.scopes import TaskScope, VipKey
from skep.netproxy.linux.netns import run_inside
from tests.support.netns import Lab, lab, unavailable_reason
from tests.unit.netproxy.kernel.support import Node, network, run_sync

NET, VNI, SUBNET, PREFIX = "bench", 4100, "10.0.0.0/16", 16
PLAIN, CLIENT, SERVER = "10.0.1.11", "10.0.1.12", "10.0.1.21"
MEASURED = (VNI, "10.0.100.1")
SERVICES = 1000
# Number of rounds, and seconds per load.
ROUNDS, QUICK, ONCE = (20, 1.0), (3, 1.0), (1, 0.03)
VIP_AIMS = {
    BPF: dict.fromkeys((KEEP_ALIVE, NEW, BULK), Aims(0.98, 1.02)),
    NFT: {KEEP_ALIVE: Aims(0.87), NEW: Aims(), BULK: Aims(0.87)},
}
# New connections have no target, because nftables and conntrack handle them in both modes.
INGRESS_AIMS = {
    BPF: {KEEP_ALIVE: Aims(0.95, 1.1), NEW: Aims(), BULK: Aims(0.95, 1.1)},
    NFT: dict.fromkeys(LOADS, Aims()),
}
PLAIN_NAT_AIMS = {
    BPF: {KEEP_ALIVE: Aims(1.0, 1.0), NEW: Aims(), BULK: Aims(1.0, 1.0)},
    NFT: INGRESS_AIMS[NFT],
}
LABELS = {BPF: f"BPF VIP, {SERVICES} services", NFT: f"nft VIP, {SERVICES} services"}
INGRESS_LABELS = {
    BPF: f"published port, one hop away, {SERVICES} ports, BPF",
    NFT: f"published port, one hop away, {SERVICES} ports, nft",
}
PLAIN_NAT = "SNAT and DNAT"
VXLAN_PORT = 4789
GROWTH = {BPF: (100, 1000, 10_000), NFT: (100, 1000, 10_000)}


def measure_vips(effort: Effort, mode: str) -> Iterable[Row]:
    """Measure all loads with one virtual IP implementation."""
    label = LABELS[mode]
    if reason := _skip_reason(mode):
        yield skipped(label, reason)
        return
    aims = VIP_AIMS[mode]
    with _vip_path() as path:
        targets = {"direct": path.direct, label: path.by_vip(mode, SERVICES)}
        try:
            samples = load.measure_alternately(targets, *effort.select(ROUNDS, QUICK, ONCE))
        except BadOutput as error:
            yield failed(label, error)
            return
        yield from compare(label, samples[label], ("direct", samples["direct"]), aims)


def measure_growth(effort: Effort) -> Iterable[Row]:
    """Measure the connection rate with increasing numbers of services."""
    for mode in (BPF, NFT):
        if reason := _skip_reason(mode):
            yield skipped(f"scaling, {mode}", reason)
            continue
        with _vip_path() as path:
            for services in GROWTH[mode][: effort.select(None, 2, 1)]:
                label = f"scaling, {mode} VIP, {services} services"
                target = path.by_vip(mode, services)
                direct: list[Sample] = []
                ours: list[Sample] = []
                rounds, span_s = effort.select((3, 1.0), QUICK, ONCE)
                for _ in range(rounds):
                    direct.append(load.measure(NEW, path.direct, span_s))
                    ours.append(load.measure(NEW, target, span_s))
                peer = ("direct", {NEW: direct})
                yield from compare(label, {NEW: ours}, peer, {NEW: Aims()})


def _skip_reason(mode: str) -> str:
    if reason := unavailable_reason() or load.missing():
        return reason
    return (bpf_vips.unsupported_reason() if mode == BPF else nft_vips.unsupported_reason()) or ""


class _VipPath:
    """A server and two clients on one network."""

    def __init__(self, testbed: Lab, node: Node, directory: Path) -> None:
        self._testbed = testbed
        self._node = node
        self._folder = directory
        self._modes: dict[str, VipMode] = {}
        self._programs = load.ProcessGroup(directory)

    def set_up(self) -> None:
        """Attach the server and both clients, and start the server processes."""
        self._node.networks = [network(NET, VNI, SUBNET)]
        assert self._node.apply() == ()
        self._plain, self._client, server = (
            self._attach(name, address)
            for name, address in (("plain", PLAIN), ("client", CLIENT), ("server", SERVER))
        )
        for client in (self._plain, self._client):
            load.tune(Path(client.path))
        start_servers(self._programs, Path(server.path), "0.0.0.0")
        self.direct = Target(Path(self._plain.path), SERVER)

    def by_vip(self, mode: str, services: int) -> Target:
        """Configure `services` virtual IPs, and return the target that reaches the server."""
        if mode not in self._modes:
            self._modes[mode] = modes.choose(self._node.config.node, mode)
        vips = self._modes[mode]
        scope = TaskScope(self._client.path, self._client.cookie, ((VNI, SUBNET),))
        problems = vips.apply(dict(_services(services)), {"client": scope}, is_all=True)
        assert problems == (), problems
        return Target(Path(self._client.path), MEASURED[1], cgroup=vips.cgroup)

    def close(self) -> None:
        """Stop the servers and remove the virtual IPs."""
        self._programs.close()
        for mode in self._modes.values():
            mode.close()
        bpf_vips.remove(self._node.config.node)

    def _attach(self, name: str, address: str) -> TaskNamespace:
        link = TaskLink(NET, address, PREFIX, "eth0")
        return run_sync(self._node.links.attach(name, [link], has_egress=False))


@contextmanager
def _vip_path() -> Iterator[_VipPath]:
    with tempfile.TemporaryDirectory() as directory, lab(1) as testbed:
        node = Node(testbed, "n1", Path(directory))
        path = _VipPath(testbed, node, Path(directory))
        try:
            path.set_up()
            yield path
        finally:
            path.close()
            node.remove()


def _services(count: int) -> Iterator[tuple[VipKey, tuple[str, ...]]]:
    """Yield the measured service, and filler services with three tasks each that get no traffic."""
    yield MEASURED, (SERVER,)
    for number in range(1, count):
        vip = f"10.0.{100 + number // 250}.{number % 250 + 1}"
        tasks = (f"10.0.{200 + number % 50}.{(3 * number + n) % 250 + 1}" for n in range(3))
        yield (VNI, vip), tuple(tasks)


# ----------------------------------------------------------------------------- published ports


def measure_ingress(effort: Effort, mode: str) -> Iterable[Row]:
    """Measure all loads through a published port, plain routing, and plain NAT."""
    label = INGRESS_LABELS[mode]
    reason = unavailable_reason() or load.missing() or nft_vips.unsupported_reason()
    if reason := reason or (means.unsupported_reason() if mode == BPF else None):
        yield skipped(label, reason)
        return
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        directory = Path(name)
        testbed = stack.enter_context(lab(7))
        started = stack.enter_context(process_group(directory))
        client = testbed.path("n5")
        load.tune(client)
        try:
            port = _set_up_published_port(stack, testbed, directory, started, mode)
            direct = _set_up_routing(stack, testbed, directory, started)
            nat = _set_up_nat(stack, testbed, directory, started)
            samples = load.measure_alternately(
                {
                    "direct": Target(client, direct),
                    label: Target(client, port, 9000, 9001),
                    PLAIN_NAT: Target(client, nat, 9000, 9001),
                },
                *effort.select(ROUNDS, QUICK, ONCE),
            )
        except (BadOutput, Rejected) as error:
            yield failed(label, error)
            return
        yield from compare(
            label, samples[label], ("VXLAN, no NAT", samples["direct"]), INGRESS_AIMS[mode]
        )
        yield from compare(
            label, samples[label], (PLAIN_NAT, samples[PLAIN_NAT]), PLAIN_NAT_AIMS[mode]
        )


class _Pair:
    """Two nodes on an ingress network, and a task on the second one."""

    def __init__(
        self, stack: ExitStack, testbed: Lab, directory: Path, names: tuple[str, str]
    ) -> None:
        self.number = testbed.nodes.index(names[0]) + 1
        self.subnet = f"10.{100 + self.number}.0.0/24"
        self.way_in, self.way_out, self.task = (
            f"10.{100 + self.number}.0.{last}" for last in (1, 2, 21)
        )
        self.nodes = []
        for name in names:
            node = Node(testbed, name, directory / name)
            stack.callback(node.remove)
            self.nodes.append(node)
        first, second = self.nodes
        peers = {
            first: [Peer(self.way_out, second.address), Peer(self.task, second.address)],
            second: [Peer(self.way_in, first.address)],
        }
        for node, address in ((first, self.way_in), (second, self.way_out)):
            node.networks = [network(NET, VNI + self.number, self.subnet, internal=False)]
            node.peers = {NET: peers[node]}
            assert node.apply() == ()
            run_sync(node.links.ensure_ingress(TaskLink(NET, address, 24, HOST_INGRESS)))
        link = TaskLink(NET, self.task, 24, "eth0")
        attaching = second.links.attach("task", [link], has_egress=True, allow_any_source=True)
        self.namespace = Path(run_sync(attaching).path)


def _set_up_published_port(
    stack: ExitStack, testbed: Lab, directory: Path, started: load.ProcessGroup, mode: str
) -> str:
    pair = _Pair(stack, testbed, directory, ("n1", "n2"))
    ports = [
        IngressPort("tcp", 9000, WEB_PORT, (pair.task,)),
        IngressPort("tcp", 9001, BULK_PORT, (pair.task,)),
        *(IngressPort("tcp", 10_000 + n, 80, (pair.task,)) for n in range(SERVICES - 2)),
    ]
    routes = (SourceRoute(1, pair.way_in), SourceRoute(2, pair.way_out))
    for node, tasks in zip(pair.nodes, (False, True), strict=True):
        path = str(testbed.path(node.name))
        sandbox = node.config.sandbox
        ingress = Ingress(
            *(node.config.node, path, HOST_INGRESS),
            use_fastpath=mode == BPF,
            sandbox=sandbox,
        )
        link = IngressLink("eth0", pair.task, pair.way_out)
        desired = DesiredIngress(
            ports=tuple(ports),
            egress=Egress((node.links.gateway.subnet,), (pair.subnet,), (VXLAN_PORT,)),
            nodes=routes,
            tasks={str(pair.namespace): link} if tasks else {},
        )
        problems = ingress.apply(desired)
        assert problems == (), problems
        stack.callback(ingress.clean)
        run_inside(path, partial(_filter_vxlan, node, pair.nodes))
    start_servers(started, pair.namespace, "0.0.0.0", "port")
    return pair.nodes[0].address


def _filter_vxlan(node: Node, nodes: Sequence[Node]) -> None:
    """Install the VXLAN filter, which every packet between nodes passes through."""
    vnis = frozenset(entry.vni for entry in node.networks)
    assert vnis
    others = [
        NodeEntry(
            node_id=NodeId(other.name),
            address=other.address,
            ingress_address=f"10.255.0.{number}",
        )
        for number, other in enumerate(nodes, 2)
        if other is not node
    ]
    manager = FilterManager(Nft(), node.config.node, VXLAN_PORT, has_networks=False)
    manager.apply(vnis, others)


def _set_up_routing(
    stack: ExitStack, testbed: Lab, directory: Path, started: load.ProcessGroup
) -> str:
    pair = _Pair(stack, testbed, directory, ("n3", "n4"))
    first = pair.nodes[0]
    testbed.command(testbed.path("n3"), "sysctl", "-qw", "net.ipv4.ip_forward=1")
    testbed.command(testbed.path("n5"), "ip", "route", "add", pair.subnet, "via", first.address)
    underlay = f"{testbed.address('n5')}/32"
    testbed.command(pair.namespace, "ip", "route", "add", underlay, "via", pair.way_in)
    start_servers(started, pair.namespace, "0.0.0.0", "route")
    return pair.task


def _set_up_nat(stack: ExitStack, testbed: Lab, directory: Path, started: load.ProcessGroup) -> str:
    pair = _Pair(stack, testbed, directory, ("n6", "n7"))
    testbed.command(testbed.path("n6"), "sysctl", "-qw", "net.ipv4.ip_forward=1")
    filler_ports = "".join(f", {10_000 + n} : 80" for n in range(SERVICES - 2))
    ports = f"{{ 9000 : {WEB_PORT}, 9001 : {BULK_PORT}{filler_ports} }}"
    hook = "type nat hook"
    testbed.command(
        *(testbed.path("n6"), "nft", "table ip by-hand {"),
        f"chain in {{ {hook} prerouting priority -100; "
        f"fib daddr type local meta l4proto tcp dnat to {pair.task} : tcp dport map {ports}; }};",
        f"chain out {{ {hook} postrouting priority 100; ct status dnat masquerade; }}; }}",
    )
    start_servers(started, pair.namespace, "0.0.0.0", "hand")
    return pair.nodes[0].address
