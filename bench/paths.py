"""Measure what path probes cost, and how quickly traffic avoids a blocked node. Requires root.

Four machines in network namespaces form a cluster. Each node then sends three probes per second, as
in a cluster of any size.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path

import uvloop

from bench.report import Effort, Row, at_most, run, skipped
from skep.domain.base import NetworkId, NodeId
from skep.domain.messages.endpoints import NetworkEntry, NodeEntry
from skep.domain.rows.datapaths import PathState
from skep.netproxy.adapters.cleanup import open_state_dir
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.kernel.adapters.prober import KernelProber
from skep.netproxy.kernel.links.adapters.node_config import NodeConfig
from skep.netproxy.paths.monitor import PathMonitor
from skep.rpc.transport import GrpcTransport
from skep.runtime.env import real_env
from tests.support import netns
from tests.topologies.lab.machine import SupervisedMachine
from tests.topologies.lab.peers import download, peer_service
from tests.topologies.lab.topology import Topology

NAMES = ("m1", "w1", "w2", "w3")
CPU_UNIT = "% of a core"
LIMIT_S = 10.0
GIVE_UP_S = 60.0


def main() -> None:
    """Run the benchmark and print its results."""
    run("paths", "measure the cost and the reaction time of path probes", measure)


def measure(effort: Effort) -> Iterable[Row]:
    """Start a cluster, and yield the rows."""
    if reason := netns.unavailable_reason():
        yield skipped("path probes", reason)
        return
    names, span_s = effort.select(NAMES, NAMES, NAMES[:2]), effort.select(60.0, 20.0, 2.0)
    with _start_cluster(names) as (topology, machines):
        machines[0].deploy("app", {"services": {"web": peer_service()}})
        percent = _measure_cost(machines, span_s)
        yield at_most("CPU for probes on an idle node", CPU_UNIT, percent, 0.2)
        for hook in effort.select(("input", "output"), ("input", "output"), ("input",)):
            yield from _measure_cut(topology, machines, hook)
    if effort is not Effort.ONCE:
        with _start_cluster(names, "--mesh") as (_, machines):
            percent = _measure_tunnel(machines[-1], span_s) + _measure_cost(machines, span_s)
            note = "includes wireguard-go, if the kernel has no WireGuard"
            yield Row("CPU for probes on an idle worker of a mesh", CPU_UNIT, percent, note=note)


@contextlib.contextmanager
def _start_cluster(
    names: Sequence[str], *flags: str
) -> Iterator[tuple[Topology, list[SupervisedMachine]]]:
    with tempfile.TemporaryDirectory() as directory:
        topology = Topology(Path(directory))
        try:
            machines = [topology.add_server(name) for name in names]
            machines[0].skep("init", *(flags or ("--no-mesh",)))
            for worker in machines[1:]:
                worker.join(machines[0])
            yield topology, machines
        finally:
            topology.remove()


def _measure_tunnel(machine: SupervisedMachine, span_s: float) -> float:
    """Return the CPU usage of wireguard-go in percent. On an idle node, it carries only probes."""

    def read_cpu_s() -> float:
        script = "for pid in $(pgrep wireguard); do cat /proc/$pid/task/*/schedstat; done"
        return sum(int(line.split()[0]) for line in machine.shell(script).splitlines()) / 1e9

    started_s = read_cpu_s()
    time.sleep(span_s)
    return 100.0 * (read_cpu_s() - started_s) / span_s


def _measure_cost(machines: Sequence[SupervisedMachine], span_s: float) -> float:
    """Run a second monitor on one node, in a thread that does nothing else.

    The thread's CPU time includes the kernel's work at both ends, because veth links deliver
    packets in the sender's context. This stands in for the cost of responding to other nodes.
    """
    nodes = {
        NodeId(machine.name): NodeEntry(
            node_id=NodeId(machine.name),
            ingress_address=machine.configure("ip -4 -br addr show skep-ing")
            .split()[2]
            .split("/")[0],
            mtu=1500,
        )
        for machine in machines
    }
    ingress = NetworkEntry(network_id=NetworkId("in"), name="in", vni=1, subnet="", is_ingress=True)
    own = machines[-1]

    async def probe() -> float:
        with contextlib.closing(open_state_dir(f"{own.disk}/monitor")) as disk:
            env = real_env(own.name, GrpcTransport((), None), disk)
            monitor = PathMonitor(env, NodeId(own.name))
            monitor.open(KernelProber(NodeConfig(own.name, own.address), secrets.token_bytes(8)))
            monitor.set_snapshot(
                ClusterSnapshot(nodes=nodes, networks={ingress.network_id: ingress})
            )
            rounds = env.spawn("paths", monitor.run())
            states = [result.state for result in (await monitor.check()).results]
            assert states == [PathState.OK] * (len(nodes) - 1), states
            started_s = time.thread_time()
            await asyncio.sleep(span_s)
            used_s = time.thread_time() - started_s
            rounds.cancel()
            return 100.0 * used_s / span_s

    return own.call(lambda: uvloop.run(probe()))


def _measure_cut(
    topology: Topology, machines: Sequence[SupervisedMachine], hook: str
) -> Iterator[Row]:
    manager, *_, victim = machines

    def serves_from(expected: Sequence[SupervisedMachine]) -> bool:
        """Return whether a full rotation of requests to each other node uses these nodes."""
        try:
            return all(
                {download(topology.client, entry.address, timeout_s=0.3) for _ in machines}
                == {machine.name for machine in expected}
                for entry in machines[:-1]
            )
        except OSError:
            return False

    def is_named() -> bool:
        return f"between {victim.name} and" in manager.run("why", "app_web").stdout

    victim.drop("udp dport 4789", hook)
    cut_at = time.monotonic()
    rerouted_s = _wait(lambda: serves_from(machines[:-1])) - cut_at
    yield at_most(f"requests stop failing, {hook} blocked", "s", rerouted_s, LIMIT_S)
    yield at_most(
        f"skep why names the path, {hook} blocked", "s", _wait(is_named) - cut_at, LIMIT_S
    )
    victim.heal()
    healed_at = time.monotonic()
    returned_s = _wait(lambda: serves_from(machines)) - healed_at
    yield at_most(f"traffic returns, {hook} unblocked", "s", returned_s, LIMIT_S)
    _wait(lambda: not is_named())


def _wait(is_true: Callable[[], bool]) -> float:
    """Return the time at which a condition first held, or at which the wait was given up."""
    deadline = time.monotonic() + GIVE_UP_S
    while not is_true() and time.monotonic() < deadline:
        time.sleep(0.1)
    return time.monotonic()


if __name__ == "__main__":
    main()
