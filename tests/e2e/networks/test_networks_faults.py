"""Network traffic continues while processes and nodes are down, in both data planes."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from skep.domain.rows.nodes import NodeState
from tests.support import netpeer
from tests.support.local_cluster import eventually
from tests.support.netcluster import TARGET, Agent, CommandFailed, Net, ingress

PER_S = 100.0
# The number of connections in each phase of a fault, per load generator.
PHASE = 50
PHASE_S = 60.0
# A node is marked as lost after three 2 s heartbeats. The rest allows the change to propagate.
LOST_S = 6.0 + 2.0
HEALED_S = 5.0
# The time for other nodes to confirm that the machine itself is unreachable, on a busy host.
RESET_S = LOST_S + 20.0
READY_S = 60.0
# Connections that are opened to each node just after another node has died. Some are routed to its
# tasks. Clients retransmit the SYN after 1, 3, 7, 15 and 31 s, or more often.
ATTEMPTS, RETRY_S = 10, 30.0


class Traffic:
    """A service under continuous load from outside and from another task, plus long-lived
    connections.
    """

    def __init__(self, net: Net, *, asked: tuple[str, ...], node: str = "w1") -> None:
        self.net = net
        self.port, front = net.port(), net.network()
        self.echo = net.peers("echo", on=[front], replicas=3, publish=[ingress(self.port)])
        self.agent: Agent = net.agent(front, node=node)
        self.agent.host = net.addresses[node]
        self.places = [(net.addresses[name], self.port) for name in asked]
        self.vip = self.agent.names(self.echo)[0]
        # The command that starts the load also arrives through a published port.
        self.agent.do("hold", host=self.vip, port=TARGET, key="held")
        self.agent.do("load", host=self.vip, port=TARGET, per_s=PER_S)
        self.outside = netpeer.Load(self.places, PER_S)
        self.held = [netpeer.dial(*place)[0] for place in self.places]
        for connection in self.held:
            connection.sendall(b"echo\n")

    def check_progress(self) -> None:
        """Wait for more connections from both sources, and check the open connections and DNS."""
        wait_for_more(lambda: int(self.outside.report()["total"]))
        wait_for_more(lambda: int(self.agent.do("report")["total"]))
        for connection in self.held:
            assert netpeer.said(connection, "still") == "still"
        assert self.agent.do("say", key="held", text="still") == "still"
        assert self.agent.names(self.echo) == [self.vip]

    def stop(self) -> dict[str, Any]:
        """Stop both load generators, and return their combined results."""
        outside, inside = self.outside.stop(), self.agent.do("stop")
        for connection in self.held:
            connection.close()
        return {
            "total": outside["total"] + inside["total"],
            "failures": outside["failures"] + inside["failures"],
        }


def wait_for_more(count: Callable[[], int]) -> None:
    """Wait for PHASE more connections."""
    target = count() + PHASE
    eventually(lambda: count() >= target, PHASE_S, "connections continue")


@contextlib.contextmanager
def expect_no_failures(
    net: Net, what: str, asked: tuple[str, ...] = ("w1", "w2", "w3"), node: str = "w1"
) -> Iterator[Callable[[], None]]:
    """Run traffic that must not fail, and yield a function that waits for more of it."""
    traffic = Traffic(net, asked=asked, node=node)
    try:
        traffic.check_progress()
        yield traffic.check_progress
        traffic.check_progress()
    finally:
        results = traffic.stop()
    print(f"{net.plane}, {what}: {results['total']} connections, {len(results['failures'])} failed")
    assert results["failures"] == []


def wait_until_in_sync(net: Net, within_s: float = READY_S) -> None:
    """Wait until every node has applied the managers' current state."""
    started_at = time.monotonic()
    problems: list[str] = []

    def is_clean() -> bool:
        with contextlib.suppress(Exception):
            problems[:] = net.problems()
            return not problems
        return False

    try:
        eventually(is_clean, within_s, "network doctor reports no problems")
    except AssertionError:
        raise AssertionError(f"not in sync within {within_s} s: {problems}") from None
    print(f"{net.plane}: in sync after {time.monotonic() - started_at:.1f} s")


def wait_for_workers(net: Net) -> None:
    """Wait until all workers are connected again."""

    def ready() -> bool:
        return all(
            node.state is NodeState.READY for node in net.sdk.nodes.list() if node.name[0] == "w"
        )

    eventually(ready, READY_S, "all workers are ready")


# ------------------------------------------------------------------------------ processes


def test_traffic_continues_without_managers_and_agents(net: Net) -> None:
    agents = [f"{node}.agent" for node in net.workers]
    with expect_no_failures(net, "without managers and agents") as check_progress:
        net.cluster.skep("local", "stop", "--force", "m1", "m2", "m3", *agents)
        check_progress()
        net.cluster.start("m1", "m2", "m3", *agents)
        wait_for_workers(net)
        net.settle()
    wait_until_in_sync(net)


def test_traffic_continues_without_netproxies(net: Net) -> None:
    """One is killed, one is stopped, and one is suspended."""
    if not net.is_kernel:
        pytest.skip("relayed connections close when the relay exits")
    names = [f"{node}.netproxy" for node in net.workers]
    pids = {row["name"]: int(row["pid"]) for row in net.cluster.processes() if row["name"] in names}
    *gone, silent = names
    with expect_no_failures(net, "netproxies") as check_progress:
        for name, signal_number in zip(
            names, (signal.SIGKILL, signal.SIGTERM, signal.SIGSTOP), strict=True
        ):
            os.kill(pids[name], signal_number)
        check_progress()
        os.kill(pids[silent], signal.SIGCONT)
        eventually(
            lambda: not any(row["pid"] for row in net.cluster.processes() if row["name"] in gone),
            READY_S,
            "the netproxies have exited",
        )
        net.cluster.start(*gone)
        net.settle(READY_S)
    wait_until_in_sync(net)


def test_restarted_netproxy_catches_up(net: Net) -> None:
    port, front = net.port(), net.network()
    echo = net.peers("echo", on=[front], replicas=3, publish=[ingress(port)])
    agent = net.agent(front, node="w2")
    net.cluster.kill("w2.netproxy")
    service = net.sdk.services.scale(echo, 2)
    eventually(lambda: len(net.pids(echo)) == 2, READY_S, "two tasks remain")
    net.cluster.start("w2.netproxy")
    net.settle(READY_S)
    net.sdk.wait_converged({service.id: service.revision}, timeout_s=READY_S)
    net.settle()
    remaining = set(net.pids(echo))
    agent.host = net.addresses["w2"]
    assert set(agent.greeted(echo, 6)) == remaining
    assert {netpeer.greet(net.addresses["w2"], port)[0] for _ in range(6)} == remaining
    assert len(agent.names(f"tasks.{echo}")) == 2
    wait_until_in_sync(net)


# ---------------------------------------------------------------------------------- nodes


def test_partitioned_node_keeps_serving_and_catches_up(net: Net) -> None:
    if not net.is_kernel:
        pytest.skip("all nodes of a relay cluster share one loopback interface")
    port = net.port()
    with contextlib.ExitStack() as partition:
        with expect_no_failures(
            net, "partitioned node", asked=("w2",), node="w2"
        ) as check_progress:
            net.partition("w2", "m1", "m2", "m3")
            partition.callback(net.heal, "w2")
            check_progress()
            eventually(lambda: net.sdk.nodes.get("w2").state is NodeState.DOWN, READY_S, "lost")
            # The other nodes continue without it, and keep their existing connections to it.
            late = net.peers_without("w2", "late", publish=[ingress(port)])
        assert netpeer.greet(net.addresses["w1"], port)[0] == f"{late}.1"
    wait_until_in_sync(net, HEALED_S)
    assert netpeer.greet(net.addresses["w2"], port)[0] == f"{late}.1"
    wait_for_workers(net)


def test_tasks_of_dead_node_receive_no_traffic(net: Net) -> None:
    port, front = net.port(), net.network()
    echo = net.peers("echo", on=[front], replicas=6, publish=[ingress(port)])
    agents = net.agents([front], nodes=("w1", "w3"))
    for agent, node in zip(agents, ("w1", "w3"), strict=True):
        agent.host = net.addresses[node]
    on_w2 = [task.name for task in net.sdk.tasks.list(service=echo, node="w2")]
    gone = {address for name in on_w2 for address in agents[0].names(name)}
    assert gone
    with contextlib.ExitStack() as dead:
        dead.callback(revive, net, "w2")
        net.power_off("w2")
        died = time.monotonic()
        targets = [(net.addresses[node], port) for node in ("w1", "w3")]
        # The relay accepts connections itself, and closes any that it cannot forward.
        attempts = [start_connection(target) for target in targets * ATTEMPTS if net.is_kernel]
        for agent in agents:
            eventually(
                lambda a=agent: not gone & {*a.names(f"tasks.{echo}")},  # type: ignore[misc]
                LOST_S,
                "the DNS records are removed",
            )
        print(
            f"{net.plane}: DNS records of a dead node removed after {time.monotonic() - died:.1f} s"
        )
        eventually(lambda: time.monotonic() > died + LOST_S, LOST_S)
        load = netpeer.Load(targets, PER_S)
        eventually(lambda: load.report()["total"] >= PHASE, PHASE_S, "connections")
        assert load.stop()["failures"] == []
        names = {f"{echo}.{n}" for n in range(1, 7)}
        for agent in agents:
            eventually(
                lambda a=agent: {*a.greeted(echo, 12)} == names,  # type: ignore[misc]
                READY_S,
                "all tasks are rescheduled",
            )
        for attempt in attempts:
            with attempt:
                assert netpeer.hello(attempt)[0] in names
    net.settle(READY_S)
    wait_until_in_sync(net)
    assert netpeer.greet(net.addresses["w2"], port)[0] in names


def test_both_ends_of_connections_to_a_lost_machine_are_reset(net: Net) -> None:
    if not net.is_kernel:
        pytest.skip("all nodes of a relay cluster share one loopback interface")
    port, front = net.port(), net.network()
    echo = net.peers("echo", on=[front], node="w2", publish=[ingress(port)])
    agent = net.agent(front, node="w1")
    agent.do("hold", host=agent.names(echo)[0], port=TARGET, key="held")
    client, _ = netpeer.dial(net.addresses["w1"], port, timeout_s=RESET_S)
    client.sendall(b"echo\n")
    assert netpeer.said(client, "still") == agent.do("say", key="held", text="still") == "still"
    (pid,) = net.pids(echo).values()

    def count_connections() -> int:
        """Return the number of the task's established connections."""
        words = ("ss", "-Htn", "state", "established", "sport", "=", f":{TARGET}")
        return len(net.on("w2", "nsenter", f"--net=/proc/{pid}/ns/net", *words).stdout.splitlines())

    assert count_connections() == 2
    with contextlib.ExitStack() as unplugged, client:
        unplugged.callback(net.plug, "w2", connected=True)
        net.plug("w2", connected=False)
        started_at = time.monotonic()
        # One client only waits to receive, and the other sends.
        with pytest.raises(ConnectionResetError):
            client.recv(1)
        with pytest.raises(CommandFailed, match="ConnectionAbortedError"):
            agent.do("say", within_s=RESET_S, key="held", text="still")
        print(f"{net.plane}: reset after {time.monotonic() - started_at:.1f} s")
        assert count_connections() == 2
    eventually(lambda: count_connections() == 0, READY_S, "the task has no connection left")
    wait_for_workers(net)
    wait_until_in_sync(net)


def start_connection(place: tuple[str, int]) -> socket.socket:
    """Start a connection without waiting for the handshake."""
    attempt = socket.socket()
    attempt.setblocking(False)
    attempt.connect_ex(place)
    attempt.settimeout(RETRY_S)
    return attempt


def revive(net: Net, node: str) -> None:
    """Bring a lost node back, and wait until it is ready."""
    if net.is_kernel:
        net.plug(node, connected=True)
    net.cluster.start(node)
    wait_for_workers(net)
