"""The etcd side: three members with default settings, and hand-encoded protobuf messages."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

from bench.store.members import MARK, Members, Message, RaftState, Server
from tests.support.loopback import own_host

# Client ports. Each member's peer port is one higher.
PORTS = {"e1": 7450, "e2": 7460, "e3": 7470}


class EtcdApi:
    """See `bench.store.members.Api`."""

    name = "etcd"
    write_method = "etcdserverpb.KV/Put"
    read_method = "etcdserverpb.KV/Range"
    status_method = "etcdserverpb.Maintenance/Status"
    status = b""

    def write(self, size_bytes: int) -> Message:
        """PutRequest: key = 1, value = 2."""
        return Message(_field(1, b"bench/" + MARK) + _field(2, b"x" * size_bytes))

    def read(self) -> Message:
        """RangeRequest: key = 1."""
        return Message(_field(1, b"bench/" + MARK))

    def raft_state(self, server: str, response: bytes) -> RaftState:
        """GetStatusResponse: header = 1 (member_id = 2), leader = 4."""
        fields = dict(_fields(response))
        header = fields[1]
        assert isinstance(header, bytes)
        if not fields.get(4):
            return RaftState.LOST
        return RaftState.LEADS if dict(_fields(header))[2] == fields[4] else RaftState.FOLLOWS


def etcd(directory: Path) -> Members | None:
    """Return a three-member etcd cluster, or None if etcd is not installed."""
    program = shutil.which("etcd")
    if program is None:
        return None
    host = own_host()
    peers = ",".join(f"{name}=http://{host}:{port + 1}" for name, port in PORTS.items())
    servers = {}
    for name, port in PORTS.items():
        client, peer = f"http://{host}:{port}", f"http://{host}:{port + 1}"
        flags = {
            "name": name,
            "data-dir": str(directory / name),
            "listen-client-urls": client,
            "advertise-client-urls": client,
            "listen-peer-urls": peer,
            "initial-advertise-peer-urls": peer,
            "initial-cluster": peers,
            "initial-cluster-state": "new",
            "log-level": "error",
        }
        args = (f"--{flag}={value}" for flag, value in flags.items())
        servers[name] = Server(f"{host}:{port}", (program, *args))
    return Members(EtcdApi(), servers, directory / "etcd.log")


# ------------------------------------------------------------------------------ protobuf, by hand


def _field(number: int, data: bytes) -> bytes:
    return _varint(number << 3 | 2) + _varint(len(data)) + data


def _varint(value: int) -> bytes:
    digits = bytearray()
    while value > 127:
        digits.append(value & 127 | 128)
        value >>= 7
    return bytes((*digits, value))


def _fields(data: bytes) -> Iterator[tuple[int, int | bytes]]:
    """Decode a message that contains only varint and length-delimited fields."""
    at = 0

    def number() -> int:
        nonlocal at
        value = shift = 0
        while True:
            digit = data[at]
            value |= (digit & 127) << shift
            at, shift = at + 1, shift + 7
            if digit < 128:
                return value

    while at < len(data):
        key = number()
        assert key & 7 in (0, 2), key
        if key & 7 == 0:
            yield key >> 3, number()
        else:
            size = number()
            at += size
            yield key >> 3, data[at - size : at]
