"""A small, strict DNS message parser and a harness that runs the DNS process on real sockets."""

from __future__ import annotations

import contextlib
import socket
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

from skep.netproxy.dns.adapters.sockets import identify_namespaces, open_scopes
from skep.netproxy.dns.core import protocol
from skep.netproxy.dns.core.protocol import (
    Applied,
    GetStatus,
    Hello,
    Listen,
    Request,
    ScopeError,
    SetNetworks,
    SetScopes,
    Status,
    Welcome,
)
from skep.netproxy.dns.core.zones import NetworkZone, Record, Scope, merge
from skep.netproxy.ipc.adapters.stream import pack, unpack

DEADLINE_S = 20.0
LOOPBACK = "127.0.0.1"
A, PTR, AAAA, ANY = 1, 12, 28, 255

T = TypeVar("T")


def eventually(condition: Callable[[], T], timeout_s: float = DEADLINE_S) -> T:
    """Poll until `condition` is true and return its value."""
    deadline = time.monotonic() + timeout_s
    while not (result := condition()):
        assert time.monotonic() < deadline, "timed out waiting for the condition"
        time.sleep(0.01)
    return result


# ------------------------------------------------------------------------------------ messages


def encode_name(name: str) -> bytes:
    labels = [label.encode("latin-1") for label in name.split(".")] if name else []
    return b"".join(bytes((len(label),)) + label for label in labels) + b"\0"


def query(
    name: str, kind: int = A, *, identifier: int = 0x1234, flags: int = 0x0100, udp: int = 0
) -> bytes:
    opt = struct.pack("!xHHIH", 41, udp, 0, 0) if udp else b""
    header = struct.pack("!6H", identifier, flags, 1, 0, 0, 1 if udp else 0)
    return header + encode_name(name) + struct.pack("!HH", kind, 1) + opt


@dataclass(frozen=True)
class Message:
    identifier: int
    rcode: int
    is_authoritative: bool
    is_truncated: bool
    question: tuple[str, int, int] | None
    answers: tuple[tuple[str, int, int, str], ...]  # name, type, ttl, value
    has_opt: bool

    @property
    def addresses(self) -> list[str]:
        return [value for _, kind, _, value in self.answers if kind == A]


def parse_response(data: bytes) -> Message:
    """Parse a message strictly; any unexpected byte fails the test."""
    identifier, flags, questions, answers, authorities, additional = struct.unpack_from("!6H", data)
    assert flags & 0x8000, "not a response"
    assert not flags & 0x0070, "reserved bits"
    assert questions <= 1
    assert authorities == 0
    offset = 12
    question = None
    if questions:
        name, offset = _read_name(data, offset)
        kind, klass = struct.unpack_from("!HH", data, offset)
        question = (name, kind, klass)
        offset += 4
    records = []
    extended, has_opt = 0, False
    for number in range(answers + additional):
        name, offset = _read_name(data, offset)
        kind, klass, ttl, length = struct.unpack_from("!HHIH", data, offset)
        offset += 10
        value = data[offset : offset + length]
        assert len(value) == length
        if number >= answers:
            assert (name, kind) == ("", 41)
            assert klass >= 512
            has_opt, extended = True, ttl >> 24
        else:
            assert klass == 1
            text = _read_name(data, offset)[0] if kind == PTR else socket.inet_ntoa(value)
            records.append((name, kind, ttl, text))
        offset += length
    assert offset == len(data), "trailing bytes"
    rcode = (flags & 15) | extended << 4
    authoritative, truncated = bool(flags & 0x0400), bool(flags & 0x0200)
    return Message(identifier, rcode, authoritative, truncated, question, tuple(records), has_opt)


def _read_name(data: bytes, offset: int) -> tuple[str, int]:
    labels: list[str] = []
    while length := data[offset]:
        if length >= 0xC0:
            target = struct.unpack_from("!H", data, offset)[0] & 0x3FFF
            assert target < offset, "forward compression pointer"
            return ".".join([*labels, _read_name(data, target)[0]]), offset + 2
        assert length < 64
        assert len(data) > offset + length
        labels.append(data[offset + 1 : offset + 1 + length].decode("latin-1"))
        offset += 1 + length
    return ".".join(labels).removesuffix("."), offset + 1


# ----------------------------------------------------------------------------------- the process


def record(name: str, *addresses: str, reverse: bool = True) -> Record:
    return Record(name=name, addresses=addresses, reverse=reverse)


def zone(name: str, *records: Record, subnets: tuple[str, ...] = ()) -> NetworkZone:
    return NetworkZone(network_id=f"{name}-id", name=name, records=merge(records), subnets=subnets)


def scope(
    scope_id: str,
    *networks: str,
    forwards: bool = False,
) -> Scope:
    ids = tuple(f"{name}-id" for name in networks)
    return Scope(scope_id=scope_id, networks=ids, forwards=forwards)


class DnsProcess:
    """A DNS process that the test configures over its control socket."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        directory.chmod(0o755)  # The process reads resolv.conf without privileges.
        self.control = directory / "control.sock"
        self.resolv_conf = directory / "resolv.conf"
        if not self.resolv_conf.exists():
            self.resolv_conf.write_text("")
        self.process = subprocess.Popen(
            [
                *(sys.executable, "-m", "skep.netproxy.dns.main", "--control", str(self.control)),
                *("--state-dir", str(directory / "state"), "--resolv-conf", str(self.resolv_conf)),
            ]
        )
        connected = eventually(self._connect)
        assert connected is not None
        self.socket = connected
        welcome = self.request(Hello(protocol.FORMAT))
        assert welcome == Welcome(protocol.FORMAT, self.process.pid)

    def _connect(self) -> socket.socket | None:
        assert self.process.poll() is None, "the DNS process exited"
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        sock.settimeout(DEADLINE_S)
        try:
            sock.connect(str(self.control))
        except OSError:
            sock.close()
            return None
        return sock

    def request(self, request: Request, sockets: Sequence[socket.socket] = ()) -> protocol.Response:
        data = pack(request)
        socket.send_fds(self.socket, [data[:1]], [sock.fileno() for sock in sockets])
        self.socket.sendall(data[1:])
        buffer = bytearray()
        while (response := next(unpack(buffer, protocol.RESPONSES), None)) is None:
            data = self.socket.recv(1 << 16)
            assert data, "the DNS process closed the connection"
            buffer += data
        return response

    def set_networks(self, *zones: NetworkZone) -> None:
        changed = tuple(protocol.full_change(zone) for zone in zones)
        response = self.request(SetNetworks(version=1, changed=changed, is_complete=True))
        assert isinstance(response, Applied), response

    def set_scopes(self, *listens: Listen) -> list[ScopeError]:
        """Send scopes and their sockets, as netproxy does, and return the errors."""
        response = self.request(SetScopes(listen=listens, namespaces=identify_namespaces(listens)))
        assert isinstance(response, Applied), response
        errors: list[ScopeError] = []
        for addition, sockets in open_scopes(listens, response.unbound, errors):
            assert isinstance(self.request(addition, sockets), Applied)
        return errors

    def listen(
        self, scope: Scope, address: str = LOOPBACK, port: int = 0, namespace: str | None = None
    ) -> int:
        """Make the process listen for a scope, and return the port."""
        listen = Listen(scope=scope, address=address, port=port, namespace=namespace)
        assert not self.set_scopes(listen)
        return self.port(scope.scope_id)

    def status(self) -> Status:
        status = self.request(GetStatus())
        assert isinstance(status, Status)
        return status

    def port(self, scope_id: str) -> int:
        return next(s.port for s in self.status().scopes if s.scope_id == scope_id)

    def stop(self) -> None:
        self.socket.close()
        self.process.terminate()
        assert self.process.wait(DEADLINE_S) == 0
        assert "level=ERROR" not in (self.directory / "state" / "dns.log").read_text()


@contextlib.contextmanager
def dns_process() -> Iterator[DnsProcess]:
    with tempfile.TemporaryDirectory() as directory:
        dns = DnsProcess(Path(directory))
        try:
            yield dns
            dns.stop()
        finally:
            dns.socket.close()
            dns.process.kill()
            dns.process.wait()


def bind_udp_and_tcp() -> tuple[socket.socket, socket.socket]:
    """Return a UDP and a listening TCP socket on one free loopback port."""
    for _ in range(100):
        udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        udp.bind((LOOPBACK, 0))
        try:
            return udp, socket.create_server(udp.getsockname())
        except OSError:
            udp.close()
    raise AssertionError("no port is free for both UDP and TCP")


def send_udp(port: int, data: bytes, host: str = LOOPBACK, timeout_s: float = DEADLINE_S) -> bytes:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        client.settimeout(timeout_s)
        client.connect((host, port))
        client.send(data)
        return client.recv(65535)


def send_tcp(port: int, *messages: bytes, host: str = LOOPBACK) -> list[bytes]:
    """Pipeline the queries over one TCP connection and return the responses."""
    with socket.create_connection((host, port), timeout=DEADLINE_S) as client:
        client.sendall(b"".join(len(message).to_bytes(2, "big") + message for message in messages))
        with client.makefile("rb") as reader:
            return [reader.read(int.from_bytes(reader.read(2), "big")) for _ in messages]


def resolve(port: int, name: str, kind: int = A, host: str = LOOPBACK) -> Message:
    return parse_response(send_udp(port, query(name, kind), host))
