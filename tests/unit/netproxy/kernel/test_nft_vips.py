"""Tests for virtual IPs implemented with NAT, in real namespaces."""

from __future__ import annotations

import socket
import struct
import threading
import time
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

from skep.netproxy.kernel.nft.adapters.nft import Nft
from skep.netproxy.kernel.vips.adapters.nft_vips import NftVips, unsupported_reason
from skep.netproxy.kernel.vips.core import nft_table
from skep.netproxy.kernel.vips.core.scopes import TaskScope
from tests.support.netns import needs_namespaces, run_in, unavailable_reason
from tests.unit.netproxy.kernel.ingress_lab import (
    DEADLINE_S,
    IngressLab,
    Load,
    count_responses,
    datagram_socket,
    eventually,
    exchange,
    fetch_response,
    ingress_lab,
)

SKIP_REASON = unavailable_reason() or unsupported_reason() or ""
pytestmark = [
    needs_namespaces(),
    pytest.mark.skipif(bool(SKIP_REASON), reason=SKIP_REASON),
]
# The error that the kernel returns when it rejects a datagram at the sender.
UDP_REFUSED = repr(PermissionError(1, "Operation not permitted"))
VIP, EMPTY = "10.255.0.200", "10.255.0.201"


@pytest.fixture(scope="module")
def shared_lab() -> Iterator[IngressLab]:
    """Yield a lab with three tasks that serve on port 80. No interface has the VIP addresses."""
    with ingress_lab() as lab:
        for task, node in (("a", "n1"), ("b", "n2"), ("c", "n3")):
            lab.add_task(task, node)
        yield lab


class Tasks:
    """The lab together with the VIPs of task "c"."""

    def __init__(self, shared_lab: IngressLab) -> None:
        self.lab = shared_lab
        self.vips = NftVips("n3")

    @property
    def client_namespace(self) -> Path:
        return self.lab.path("c")

    @property
    def client_ip(self) -> str:
        return self.lab.addresses["c"]

    def set_backends(self, *tasks: str) -> None:
        """Make these tasks the backends of the VIP in task "c"."""
        assert self.apply({self.client_namespace: self.desired_vips(*tasks)}) == ()

    def apply(self, vips: Mapping[Path, Mapping[str, tuple[str, ...]]]) -> tuple[str, ...]:
        """Apply these VIPs to these namespaces, each of which is on a separate network."""
        scopes, backends = {}, {}
        for number, (path, namespace_vips) in enumerate(vips.items(), 1):
            scopes[str(path)] = TaskScope(str(path), 0, ((number, "10.255.0.0/24"),))
            backends.update({(number, vip): addresses for vip, addresses in namespace_vips.items()})
        return self.vips.apply(backends, scopes, is_all=False)

    def strays(self) -> int:
        return self.vips.counters().strays

    def desired_vips(self, *tasks: str) -> Mapping[str, tuple[str, ...]]:
        return {VIP: tuple(self.lab.addresses[task] for task in tasks), EMPTY: ()}

    def ruleset(self) -> str:
        return self.lab.lab.command(
            self.client_namespace, "nft", "--stateless", "--handle", "list", "ruleset"
        )

    def sysctl(self, namespace: Path, name: str) -> str:
        path = Path("/proc/sys/net/ipv4") / name
        return run_in(namespace, path.read_text).strip()


@pytest.fixture
def tasks(shared_lab: IngressLab) -> Iterator[Tasks]:
    tasks = Tasks(shared_lab)
    yield tasks
    for task in shared_lab.addresses:
        run_in(shared_lab.path(task), Nft().delete, nft_table.table_of("n3"))


def test_vip_round_robins_over_all_tasks_including_the_client(tasks: Tasks) -> None:
    tasks.set_backends("a", "b", "c")
    expected = {f"{task} {tasks.client_ip}": 4 for task in ("a", "b", "c")}
    assert count_responses(tasks.client_namespace, VIP, 80, 12) == expected


def test_vip_forwards_every_port_unchanged(tasks: Tasks) -> None:
    tasks.set_backends("a")
    with run_in(tasks.lab.path("a"), socket.create_server, ("0.0.0.0", 8123)):
        run_in(tasks.client_namespace, socket.create_connection, (VIP, 8123)).close()
    assert "ConnectionRefused" in next(iter(count_responses(tasks.client_namespace, VIP, 8124)))
    assert run_in(tasks.client_namespace, responds_to_ping, VIP)


def responds_to_ping(address: str) -> bool:
    """Return whether the address replies to an ICMP echo request."""
    # Type, code, checksum, identifier and sequence number.
    request = struct.pack("!BBHHH", 8, 0, 0xFFFF - 0x0800 - 0x5 - 0x1, 0x5, 0x1)
    with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP) as raw:
        raw.settimeout(30.0)
        raw.sendto(request, (address, 0))
        reply, peer = raw.recvfrom(100)
        return peer[0] == address and reply[20] == 0


def test_vip_without_tasks_refuses_immediately(tasks: Tasks) -> None:
    tasks.set_backends("a")
    assert "ConnectionRefused" in next(iter(count_responses(tasks.client_namespace, EMPTY, 80)))
    with datagram_socket(tasks.client_namespace, EMPTY, 80) as flow:
        assert exchange(flow) == UDP_REFUSED


def test_no_connection_fails_while_tasks_are_added_and_removed(tasks: Tasks) -> None:
    tasks.set_backends("a", "b")
    with Load(tasks.client_namespace, VIP, 80) as load:
        for step in range(60):
            tasks.set_backends(*(("a",), ("b",), ("a", "b"))[step % 3])
    assert not load.errors
    assert set(load.seen) == {"a", "b"}


def test_open_connections_survive_task_removal(tasks: Tasks) -> None:
    tasks.set_backends("a")
    with run_in(tasks.client_namespace, socket.create_connection, (VIP, 80)) as old:
        old.settimeout(30.0)
        for backends in (("b",), ()):
            tasks.set_backends(*backends)
            assert exchange(old) == f"a {tasks.client_ip}"
        tasks.apply({tasks.client_namespace: {}})
        assert exchange(old) == f"a {tasks.client_ip}"


def test_udp_flow_moves_when_its_task_is_removed(tasks: Tasks) -> None:
    tasks.set_backends("a")
    with datagram_socket(tasks.client_namespace, VIP, 80) as flow:
        assert exchange(flow) == f"a {tasks.client_ip}"
        tasks.set_backends("a", "b")
        assert exchange(flow) == f"a {tasks.client_ip}"
        tasks.set_backends("b")
        assert exchange(flow) == f"b {tasks.client_ip}"
        tasks.set_backends()
        assert exchange(flow) == UDP_REFUSED
        tasks.set_backends("a")
        # The rejection was also sent as an ICMP message.
        assert "ConnectionRefused" in exchange(flow)
        assert exchange(flow) == f"a {tasks.client_ip}"


def test_restart_changes_nothing_in_the_kernel(tasks: Tasks) -> None:
    tasks.set_backends("a")
    tasks.set_backends("b", "c")
    before = tasks.ruleset()
    tasks.vips = NftVips("n3")
    tasks.set_backends("b", "c")
    assert tasks.ruleset() == before
    assert tasks.vips.observe(str(tasks.client_namespace)) == tasks.desired_vips("b", "c")


def test_udp_flow_moves_even_if_restart_interrupts_the_update(tasks: Tasks) -> None:
    tasks.set_backends("a")
    with datagram_socket(tasks.client_namespace, VIP, 80) as flow:
        assert exchange(flow) == f"a {tasks.client_ip}"
        change = nft_table.change(
            "n3",
            tasks.vips._body,
            run_in(tasks.client_namespace, tasks.vips._read),
            tasks.desired_vips("b"),
        )
        run_in(tasks.client_namespace, Nft().run, change.script)
        tasks.vips = NftVips("n3")
        tasks.set_backends("b")
        assert exchange(flow) == f"b {tasks.client_ip}"


def test_deleted_table_is_recreated(tasks: Tasks) -> None:
    tasks.set_backends("a")
    for destroy in (
        "flush ruleset",
        f"flush chain ip {nft_table.table_of('n3')} output",
        f"flush chain ip {nft_table.table_of('n3')} {nft_table.chain_of(VIP)}",
    ):
        tasks.lab.lab.command(tasks.client_namespace, "nft", destroy)
        tasks.vips.forget()
        tasks.set_backends("a")
        assert count_responses(tasks.client_namespace, VIP, 80) == {f"a {tasks.client_ip}": 1}
    # The table is also recreated when only a failed update reveals that it is missing.
    tasks.lab.lab.command(tasks.client_namespace, "nft", "flush ruleset")
    tasks.set_backends("b")
    assert count_responses(tasks.client_namespace, VIP, 80) == {f"b {tasks.client_ip}": 1}


def test_tcp_timestamps_have_no_per_destination_offset(tasks: Tasks) -> None:
    tasks.set_backends("a")
    assert tasks.sysctl(tasks.client_namespace, "tcp_timestamps") == "2"


def test_many_namespaces_are_updated_concurrently(tasks: Tasks) -> None:
    paths = [tasks.lab.path(task) for task in tasks.lab.addresses]
    started = time.monotonic()
    for step in range(10):
        desired = tasks.desired_vips(*("a", "b")[: 1 + step % 2])
        assert tasks.apply(dict.fromkeys(paths, desired)) == ()
        assert [tasks.vips.observe(str(path)) for path in paths] == [desired] * len(paths)
    print(f"10 changes of {len(paths)} namespaces: {time.monotonic() - started:.3f} s")


def test_missing_namespace_is_reported_and_blocks_nothing_else(tasks: Tasks) -> None:
    desired = tasks.desired_vips("a")
    (problem,) = tasks.apply(
        {Path("/run/netns/skt-none"): desired, tasks.client_namespace: desired}
    )
    assert "/run/netns/skt-none" in problem
    assert tasks.vips.observe(str(tasks.client_namespace)) == desired


def test_invalid_input_is_rejected_before_any_change(tasks: Tasks) -> None:
    before = tasks.ruleset()
    for vips, message in (
        ({"vip": ()}, "vip"),
        ({VIP: ("fd00::1",)}, "fd00::1"),
        ({VIP: (EMPTY,), EMPTY: ()}, "is itself a virtual IP"),
    ):
        (problem,) = tasks.apply({tasks.client_namespace: vips})
        assert message in problem
    assert tasks.ruleset() == before


def connect_while_rule_is_missing(tasks: Tasks) -> str:
    """Return the result of a connection that starts while its VIP's rule is missing."""
    nft, chain = Nft(), f"{nft_table.table_of('n3')} {nft_table.chain_of(VIP)}"
    run_in(tasks.client_namespace, nft.run, f"flush chain ip {chain}")
    responses: list[str] = []

    def attempt() -> None:
        responses.append(fetch_response(VIP, 80, DEADLINE_S))

    def is_syn_sent() -> bool:
        # Without the guard, the kernel sends an ARP request for the VIP.
        neighbors = tasks.lab.lab.command(tasks.client_namespace, "ip", "neigh", "show", VIP)
        return tasks.strays() > 0 or bool(neighbors)

    thread = threading.Thread(target=run_in, args=(tasks.client_namespace, attempt))
    thread.start()
    eventually(is_syn_sent)
    rule = "dnat to numgen inc mod 1 offset 0 map @backends"
    run_in(tasks.client_namespace, nft.run, f"add rule ip {chain} {rule}")
    thread.join()
    return responses[0]


def test_untranslated_connection_is_dropped_and_succeeds_on_retry(
    tasks: Tasks,
) -> None:
    tasks.set_backends("a")
    assert connect_while_rule_is_missing(tasks) == f"a {tasks.client_ip}"
    assert tasks.strays() == 1


def test_untranslated_connection_fails_without_the_guard(tasks: Tasks) -> None:
    tasks.set_backends("a")
    run_in(tasks.client_namespace, Nft().run, f"flush chain ip {nft_table.table_of('n3')} leaving")
    assert "Error" in connect_while_rule_is_missing(tasks)
