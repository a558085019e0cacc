"""Tests for the DNS process on real sockets, queried directly and with dig."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import stat
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from skep.domain.system_users import DNS_UID
from skep.netproxy.dns.core import protocol
from skep.netproxy.dns.core.protocol import (
    Applied,
    End,
    Hello,
    Listen,
    Refused,
    SetNetworks,
    SetScopes,
)
from skep.netproxy.dns.core.wire import Rcode
from skep.netproxy.dns.core.zones import NetworkChange
from skep.netproxy.dns.main import LOG_LIMIT_BYTES
from skep.netproxy.ipc.adapters.stream import pack, unpack
from tests.support.privileges import Privileges, read_privileges
from tests.unit.netproxy.dns.support import (
    AAAA,
    DEADLINE_S,
    LOOPBACK,
    DnsProcess,
    dns_process,
    parse_response,
    query,
    record,
    resolve,
    scope,
    send_tcp,
    send_udp,
    zone,
)

pytestmark = pytest.mark.slow


MANY = tuple(f"10.0.7.{n}" for n in range(200))
FRONT = zone(
    "front",
    record("web", "10.0.0.2"),
    record("tasks.web", "10.0.0.3", "10.0.0.4", reverse=False),
    record("www", "10.0.0.2", reverse=False),
    record("many", *MANY),
    subnets=("10.0.0.0/16",),
)
BACK = zone("back", record("db", "10.1.0.5"))


@pytest.fixture(scope="module")
def dns() -> Iterator[DnsProcess]:
    with dns_process() as process:
        process.set_networks(FRONT, BACK)
        process.listen(scope("a", "front"))
        process.listen(scope("b", "back"))
        yield process


def dig(port: int, *arguments: str) -> tuple[str, list[str]]:
    """Run dig and return the status and the values in the answer section."""
    result = subprocess.run(
        ["dig", f"@{LOOPBACK}", "-p", str(port), "+tries=1", "+time=10", *arguments],
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=True,
    )
    assert "Warning" not in result.stdout, result.stdout
    [status] = [
        line.split("status: ")[1] for line in result.stdout.splitlines() if "status:" in line
    ]
    lines = [line for line in result.stdout.splitlines() if line and line[0] != ";"]
    return status.split(",")[0], [line.split()[-1] for line in lines]


@pytest.mark.host("dig")
@pytest.mark.parametrize(
    ("arguments", "status", "values"),
    [
        (["web"], "NOERROR", ["10.0.0.2"]),
        (["WEB.Front."], "NOERROR", ["10.0.0.2"]),
        (["www"], "NOERROR", ["10.0.0.2"]),
        (["web", "AAAA"], "NOERROR", []),
        (["web", "MX"], "NOERROR", []),
        (["web", "ANY"], "NOERROR", ["10.0.0.2"]),
        (["web", "+noedns"], "NOERROR", ["10.0.0.2"]),
        (["web", "+edns=1", "+noednsnegotiation"], "BADVERS", []),
        (["web", "CH"], "REFUSED", []),
        (["web", "+opcode=4"], "NOTIMP", []),
        (["db"], "NXDOMAIN", []),
        (["unknown"], "NXDOMAIN", []),
        (["example.org"], "NXDOMAIN", []),
        (["-x", "10.0.0.2"], "NOERROR", ["web.front."]),
        (["-x", "10.0.0.99"], "NXDOMAIN", []),
        (["+tcp", "tasks.web", "AAAA"], "NOERROR", []),
    ],
)
def test_dig_reports_expected_status_and_records(
    dns: DnsProcess, arguments: list[str], status: str, values: list[str]
) -> None:
    assert dig(dns.port("a"), *arguments) == (status, values)


@pytest.mark.host("dig")
def test_dig_gets_200_addresses_by_falling_back_to_tcp(dns: DnsProcess) -> None:
    status, values = dig(dns.port("a"), "many")
    assert status == "NOERROR"
    assert sorted(values) == sorted(MANY)
    # The truncated response still contains addresses.
    short = resolve(dns.port("a"), "many")
    assert short.is_truncated
    assert len(short.addresses) == 30


def test_scopes_see_only_their_networks(dns: DnsProcess) -> None:
    a, b = dns.port("a"), dns.port("b")
    assert resolve(b, "db").addresses == ["10.1.0.5"]
    assert resolve(b, "web").rcode == Rcode.NXDOMAIN
    assert resolve(a, "db").rcode == Rcode.NXDOMAIN


def test_order_of_addresses_rotates(dns: DnsProcess) -> None:
    firsts = [resolve(dns.port("a"), "tasks.web").addresses[0] for _ in range(10)]
    assert firsts.count("10.0.0.3") == firsts.count("10.0.0.4") == 5


def test_one_tcp_connection_carries_many_queries(dns: DnsProcess) -> None:
    queries = [query("many", identifier=n) for n in range(32)]
    responses = [parse_response(response) for response in send_tcp(dns.port("a"), *queries)]
    assert [response.identifier for response in responses] == list(range(32))
    assert all(
        len(response.addresses) == 200 and not response.is_truncated for response in responses
    )


def test_tcp_query_may_arrive_byte_by_byte(dns: DnsProcess) -> None:
    data = query("web")
    with socket.create_connection((LOOPBACK, dns.port("a")), timeout=DEADLINE_S) as client:
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for byte in len(data).to_bytes(2, "big") + data:
            client.sendall(bytes((byte,)))
        length = int.from_bytes(client.recv(2), "big")
        assert parse_response(client.recv(length, socket.MSG_WAITALL)).addresses == ["10.0.0.2"]


def test_tcp_client_that_sends_invalid_data_is_disconnected(dns: DnsProcess) -> None:
    with socket.create_connection((LOOPBACK, dns.port("a")), timeout=DEADLINE_S) as client:
        client.sendall(b"\xff\xff" + b"x" * 100)
        with contextlib.suppress(ConnectionResetError):
            assert client.recv(1) == b""
    assert resolve(dns.port("a"), "web").addresses == ["10.0.0.2"]


def test_scope_cannot_use_all_connections(dns: DnsProcess) -> None:
    port = dns.port("a")
    connections = [
        socket.create_connection((LOOPBACK, port), timeout=DEADLINE_S) for _ in range(65)
    ]
    try:
        assert connections[0].recv(1) == b""
        assert len(send_tcp(port, query("web"))) == 1
        assert len(send_tcp(dns.port("b"), query("db"))) == 1
    finally:
        for connection in connections:
            connection.close()


def test_invalid_queries_are_dropped_or_rejected(dns: DnsProcess) -> None:
    port = dns.port("a")
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        client.settimeout(DEADLINE_S)
        client.connect((LOOPBACK, port))
        for data in (b"", b"x", query("web", flags=0x8180), query("web")[:20], bytes(5000)):
            client.send(data)
        # The first three are dropped; the last two get an error response.
        assert [parse_response(client.recv(512)).rcode for _ in range(2)] == [Rcode.FORMERR] * 2
    assert resolve(port, "web").rcode == Rcode.NOERROR


def test_names_can_be_updated(dns: DnsProcess) -> None:
    port = dns.port("b")
    change = NetworkChange(
        network_id="back-id", name="back", changed=(record("cache", "10.1.0.6"),)
    )
    assert dns.request(SetNetworks(version=2, changed=(change,))) == Applied(touched=1)
    assert resolve(port, "cache").addresses == ["10.1.0.6"]
    assert resolve(port, "db").addresses == ["10.1.0.5"]
    change = NetworkChange(network_id="back-id", name="back", removed=("cache",))
    assert dns.request(SetNetworks(version=3, changed=(change,))) == Applied(touched=1)
    assert resolve(port, "cache").rcode == Rcode.NXDOMAIN
    assert dns.status().version == 3


def test_failed_bind_is_reported_and_the_other_scopes_work(dns: DnsProcess) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as squatter:
        squatter.bind((LOOPBACK, 0))
        taken = squatter.getsockname()[1]
        listens = (
            Listen(scope=scope("taken", "back"), address=LOOPBACK, port=taken),
            Listen(scope=scope("elsewhere", "back"), address="192.0.2.1", port=0),
            Listen(scope=scope("nowhere", "back"), address=LOOPBACK, namespace="/no/such"),
            Listen(scope=scope("fine", "back"), address=LOOPBACK, port=0),
        )
        errors = dns.set_scopes(*listens)
    assert {error.scope_id for error in errors} == {"taken", "elsewhere", "nowhere"}
    assert f"{LOOPBACK}:{taken}" in next(e.reason for e in errors if e.scope_id == "taken")
    assert resolve(dns.port("fine"), "db").addresses == ["10.1.0.5"]
    names = ("taken", "elsewhere", "nowhere", "fine")
    assert dns.request(SetScopes(unlisten=names)) == Applied(touched=1)
    assert {entry.scope_id for entry in dns.status().scopes} == {"a", "b"}


def test_scope_keeps_its_sockets_until_its_address_changes(dns: DnsProcess) -> None:
    port = dns.listen(scope("c", "back"))
    files = set(os.listdir(f"/proc/{dns.process.pid}/fd"))
    with socket.create_connection((LOOPBACK, port), timeout=DEADLINE_S) as connection:
        # The scope gains a network but keeps its sockets.
        assert dns.listen(scope("c", "back", "front")) == port
        data = query("web")
        connection.sendall(len(data).to_bytes(2, "big") + data)
        assert parse_response(connection.recv(512)[2:]).addresses == ["10.0.0.2"]
        moved = Listen(scope=scope("c", "back"), address="127.0.0.2", port=0)
        assert dns.request(SetScopes(listen=(moved,))) == Applied(touched=1, unbound=("c",))
        # Well below the idle timeout.
        connection.settimeout(5.0)
        assert connection.recv(1) == b""
    dns.request(SetScopes(unlisten=("c",)))
    assert set(os.listdir(f"/proc/{dns.process.pid}/fd")) <= files


def test_control_socket_is_private_and_rejects_invalid_data(dns: DnsProcess) -> None:
    assert stat.S_IMODE(dns.control.stat().st_mode) == 0o600
    for noise in (b"\0\0\0\1\xc1", b"\xff" * 8, b"\0\0\0\0"):
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as client:
            client.settimeout(DEADLINE_S)
            client.connect(str(dns.control))
            client.sendall(noise)
            buffer = bytearray()
            while data := client.recv(4096):
                buffer += data
            [response] = unpack(buffer, protocol.RESPONSES)
            assert isinstance(response, Refused)
    assert resolve(dns.port("a"), "web").rcode == Rcode.NOERROR


def test_invalid_change_is_rejected(dns: DnsProcess) -> None:
    change = NetworkChange(network_id="x", name="x", changed=(record("web", "10.0.0.999"),))
    response = dns.request(SetNetworks(version=9, changed=(change,)))
    assert isinstance(response, Refused)
    assert "10.0.0.999" in response.reason


def test_unknown_names_get_nxdomain_immediately(dns: DnsProcess) -> None:
    port = dns.port("a")
    for _ in range(20):
        assert resolve(port, "unknown").rcode == Rcode.NXDOMAIN
        assert resolve(port, "unknown", AAAA).rcode == Rcode.NXDOMAIN


@pytest.mark.host("root")
def test_process_has_no_privileges(dns: DnsProcess) -> None:
    assert read_privileges(dns.process.pid) == Privileges.confined(DNS_UID)


def test_full_log_is_rotated(tmp_path: Path) -> None:
    (log := tmp_path / "state" / "dns.log").parent.mkdir()
    log.touch()
    dns = DnsProcess(tmp_path)
    with log.open("a") as file:
        file.write("x" * LOG_LIMIT_BYTES)
    dns.stop()
    assert "state=started" in log.with_suffix(".log.1").read_text()
    assert log.read_text().startswith("at=")
    assert "state=started" not in log.read_text()


def test_memory_usage_is_low(dns: DnsProcess) -> None:
    status = Path(f"/proc/{dns.process.pid}/status").read_text()
    [kb] = [int(line.split()[1]) for line in status.splitlines() if line.startswith("VmRSS")]
    assert kb < 24_000


def test_state_directory_is_locked_until_process_exits_or_is_killed(tmp_path: Path) -> None:
    first = DnsProcess(tmp_path)
    command = [sys.executable, "-m", "skep.netproxy.dns.main", "--control", str(tmp_path / "x")]
    command += ["--state-dir", str(tmp_path / "state")]
    second = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S)
    assert second.returncode == 3
    assert "in use" in second.stderr
    first.socket.sendall(pack(End()))
    assert first.process.wait(DEADLINE_S) == 0
    first.socket.close()
    # A killed process leaves its socket file, which the next one replaces.
    third = DnsProcess(tmp_path)
    third.process.send_signal(signal.SIGKILL)
    third.process.wait()
    third.socket.close()
    assert third.control.exists()
    fourth = DnsProcess(tmp_path)
    fourth.stop()
    assert "state=stopped" in (tmp_path / "state" / "dns.log").read_text()


def test_detached_process_is_ready_when_the_command_returns(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "skep.netproxy.dns.main", "--detach"]
    command += ["--control", str(tmp_path / "c"), "--state-dir", str(tmp_path / "state")]
    with (tmp_path / "open").open("w") as file:
        os.set_inheritable(file.fileno(), True)
        subprocess.run(command, check=True, timeout=DEADLINE_S, close_fds=False)
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as control:
        control.settimeout(DEADLINE_S)
        control.connect(str(tmp_path / "c"))
        control.sendall(pack(Hello(99)))
        [welcome] = unpack(bytearray(control.recv(4096)), protocol.RESPONSES)
        assert isinstance(welcome, protocol.Welcome)
        assert os.getsid(welcome.pid) == welcome.pid
        # The process has not inherited any of our file descriptors.
        files = (os.readlink(f.path) for f in os.scandir(f"/proc/{welcome.pid}/fd"))
        assert str(tmp_path / "open") not in files
        refused = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S)
        assert (refused.returncode, "in use" in refused.stderr) == (3, True)
        control.sendall(pack(End()))
        assert control.recv(1) == b""


def test_udp_responses_come_from_the_queried_address(dns: DnsProcess) -> None:
    port = dns.listen(scope("d", "back"), address="127.0.0.9")
    assert parse_response(send_udp(port, query("db"), "127.0.0.9")).addresses == ["10.1.0.5"]
    dns.request(SetScopes(unlisten=("d",)))
