"""Tests against the resolvers that tasks really use: glibc, musl and busybox.

They run in a network namespace like a task's, with only a loopback interface and a resolv.conf that
points to 127.0.0.11.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from socket import SOCK_DGRAM, SOCK_STREAM

import pytest

from skep.netproxy.dns.core.protocol import UPSTREAM_SOCKETS, Listen, SetScopes
from skep.netproxy.dns.core.resolv import resolv_conf
from skep.netproxy.dns.core.wire import Rcode, frame
from skep.netproxy.dns.core.zones import Scope
from skep.netproxy.linux import netns
from tests.unit.netproxy.dns.support import (
    DEADLINE_S,
    LOOPBACK,
    DnsProcess,
    dns_process,
    eventually,
    parse_response,
    query,
    record,
    resolve,
    scope,
    zone,
)

pytestmark = [pytest.mark.host("root"), pytest.mark.host("unshare", "nsenter", "ip", "mount")]

TASK_DNS = "127.0.0.11"
MANY = tuple(f"10.0.7.{n}" for n in range(40))
PROGRAM = """
#include <arpa/inet.h>
#include <netdb.h>
#include <netinet/in.h>
#include <stdio.h>
int main(int count, char **words) {
    struct addrinfo wanted = {.ai_socktype = SOCK_STREAM}, *found;
    int failed = getaddrinfo(words[1], 0, &wanted, &found);
    if (failed) { printf("%s\\n", gai_strerror(failed)); return 2; }
    for (; found; found = found->ai_next) {
        char shown[64];
        struct sockaddr_in *at = (struct sockaddr_in *)found->ai_addr;
        puts(inet_ntop(found->ai_family, &at->sin_addr, shown, sizeof shown));
    }
    return 0;
}
"""


class Task:
    """A process in its own namespaces, which are destroyed when it exits."""

    def __init__(self, directory: Path, *, has_loopback: bool = True) -> None:
        self.resolv_conf = directory / "resolv.conf"
        self.resolv_conf.write_text("")
        loopback = "ip link set lo up &&" if has_loopback else ""
        script = f'mount --bind "$1" /etc/resolv.conf && {loopback} echo up && exec cat'
        self.process = subprocess.Popen(
            ["unshare", "--net", "--mount", "sh", "-c", script, "sh", str(self.resolv_conf)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        assert self.process.stdout is not None
        if self.process.stdout.readline() != b"up\n":
            self.stop()
            pytest.skip("cannot create namespaces on this machine")

    @property
    def namespace(self) -> str:
        return f"/proc/{self.process.pid}/ns/net"

    def run(self, *command: str) -> tuple[int, str]:
        result = subprocess.run(
            ["nsenter", "--target", str(self.process.pid), "--net", "--mount", *command],
            capture_output=True,
            text=True,
            timeout=DEADLINE_S,
        )
        return result.returncode, result.stdout

    def stop(self) -> None:
        self.process.kill()
        self.process.communicate()


@contextlib.contextmanager
def task(directory: Path, *, has_loopback: bool = True) -> Iterator[Task]:
    sandbox = Task(directory, has_loopback=has_loopback)
    try:
        yield sandbox
    finally:
        sandbox.stop()


@pytest.fixture(scope="module")
def dns_and_task(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[DnsProcess, Task]]:
    with dns_process() as dns, task(tmp_path_factory.mktemp("task")) as client_task:
        records = (
            record("web", "10.0.0.2"),
            record("tasks.web", "10.0.0.3", "10.0.0.4"),
            record("www", "10.0.0.2", reverse=False),
            record("empty"),
            record("many", *MANY),
        )
        dns.set_networks(zone("net", *records, subnets=("10.0.0.0/16",)))
        assert dns.listen(scope("t", "net"), TASK_DNS, 53, client_task.namespace) == 53
        yield dns, client_task
        dns.request(SetScopes(unlisten=("t",)))


@pytest.fixture(params=["ndots:0", "ndots:1"])
def client_task(dns_and_task: tuple[DnsProcess, Task], request: pytest.FixtureRequest) -> Task:
    """Return a task with either the generated resolv.conf or a custom one."""
    dns_and_task[1].resolv_conf.write_text(resolv_conf(TASK_DNS).replace("ndots:0", request.param))
    return dns_and_task[1]


RESOLVABLE_NAMES = [
    ("web", ["10.0.0.2"]),
    ("WEB", ["10.0.0.2"]),
    ("www", ["10.0.0.2"]),
    ("web.net", ["10.0.0.2"]),
    ("tasks.web", ["10.0.0.3", "10.0.0.4"]),
]


@pytest.mark.host("getent")
@pytest.mark.parametrize(("name", "addresses"), RESOLVABLE_NAMES)
def test_glibc_resolves_cluster_names(client_task: Task, name: str, addresses: list[str]) -> None:
    status, output = client_task.run("getent", "ahosts", name)
    assert status == 0
    assert sorted({line.split()[0] for line in output.splitlines()}) == addresses


@pytest.mark.host("getent")
@pytest.mark.parametrize("name", ["unknown", "empty", "example.org"])
def test_glibc_fails_immediately_on_unknown_names(client_task: Task, name: str) -> None:
    assert client_task.run("getent", "ahosts", name) == (2, "")


@pytest.mark.host("getent")
def test_glibc_handles_long_responses_and_reverse_lookups(client_task: Task) -> None:
    _, output = client_task.run("getent", "ahosts", "many")
    assert {line.split()[0] for line in output.splitlines()} == set(MANY)
    _, output = client_task.run("getent", "hosts", "10.0.0.2")
    assert output.split() == ["10.0.0.2", "web.net"]
    assert client_task.run("getent", "hosts", "10.0.0.200") == (2, "")


@pytest.mark.host("busybox")
@pytest.mark.parametrize(("name", "addresses"), RESOLVABLE_NAMES)
def test_busybox_resolves_cluster_names(client_task: Task, name: str, addresses: list[str]) -> None:
    status, output = client_task.run("busybox", "nslookup", name)
    assert status == 0, output
    answer_section = output.partition("\n\n")[2]
    assert sorted({word for word in answer_section.split() if word.startswith("10.")}) == addresses


@pytest.fixture(scope="module")
def musl_client(tmp_path_factory: pytest.TempPathFactory) -> str:
    if shutil.which("musl-gcc") is None:
        pytest.skip("needs musl-gcc")
    directory = tmp_path_factory.mktemp("musl")
    (directory / "resolve.c").write_text(PROGRAM)
    command = [
        "musl-gcc",
        "-static",
        "-o",
        str(directory / "resolve"),
        str(directory / "resolve.c"),
    ]
    subprocess.run(command, check=True, timeout=60)
    return str(directory / "resolve")


@pytest.mark.parametrize(("name", "addresses"), RESOLVABLE_NAMES)
def test_musl_resolves_cluster_names(
    client_task: Task, musl_client: str, name: str, addresses: list[str]
) -> None:
    status, output = client_task.run(musl_client, name)
    assert (status, sorted(output.split())) == (0, addresses)


@pytest.mark.parametrize("name", ["unknown", "empty", "example.org"])
def test_musl_fails_on_unknown_names(client_task: Task, musl_client: str, name: str) -> None:
    assert client_task.run(musl_client, name)[0] == 2


def test_musl_accepts_truncated_response(client_task: Task, musl_client: str) -> None:
    status, output = client_task.run(musl_client, "many")
    assert status == 0
    assert len(set(output.split()) & set(MANY)) >= 30


def test_socket_in_a_dead_namespace_is_kept_until_the_scope_is_removed(tmp_path: Path) -> None:
    with dns_process() as dns, task(tmp_path) as far, task(tmp_path) as near:
        dns.set_networks(zone("net", record("web", "10.0.0.2")))
        dns.listen(scope("far", "net"), TASK_DNS, 53, far.namespace)
        dns.listen(scope("near", "net"), TASK_DNS, 53, near.namespace)
        link = ("link", "add", "here", "type", "veth", "peer", "name", "there", "netns")
        assert near.run("ip", *link, str(far.process.pid))[0] == 0
        path = far.namespace
        far.stop()
        # The scope remains until the client removes it, because only the client knows that a task
        # has exited.
        dns.listen(scope("near", "net", forwards=True), TASK_DNS, 53, near.namespace)
        dns.listen(scope("far", "net", forwards=True), TASK_DNS, 53, path)
        assert near.run("ip", "link", "show", "here")[0] == 0
        dns.request(SetScopes(unlisten=("far",)))
        eventually(lambda: near.run("ip", "link", "show", "here")[0] != 0)
        assert [entry.scope_id for entry in dns.status().scopes] == ["near"]


def test_listen_fails_until_loopback_is_up(tmp_path: Path) -> None:
    with dns_process() as dns, task(tmp_path, has_loopback=False) as sandbox:
        sandbox.resolv_conf.write_text(resolv_conf(TASK_DNS))
        dns.set_networks(zone("net", record("web", "10.0.0.2")))
        listen = Listen(
            scope=scope("t", "net"), address=TASK_DNS, port=53, namespace=sandbox.namespace
        )
        # A socket bound now would always respond from 127.0.0.1.
        assert [error.reason for error in dns.set_scopes(listen)] == [
            f"{TASK_DNS}:53: [Errno 101] Network is unreachable"
        ]
        sandbox.run("ip", "link", "set", "lo", "up")
        assert dns.listen(listen.scope, TASK_DNS, 53, sandbox.namespace) == 53
        assert sandbox.run("getent", "hosts", "web")[0] == 0
        # The process itself is still in its own namespace.
        assert Path(f"/proc/{dns.process.pid}/ns/net").stat() == Path("/proc/self/ns/net").stat()


def test_new_namespace_at_same_path_is_detected(tmp_path: Path) -> None:
    with dns_process() as dns, task(tmp_path) as first, task(tmp_path) as second:
        dns.set_networks(zone("net", record("web", "10.0.0.2")))
        path = tmp_path / "namespace"
        path.symlink_to(first.namespace)
        dns.listen(scope("t", "net"), TASK_DNS, 53, str(path))
        path.unlink()
        path.symlink_to(second.namespace)
        dns.listen(scope("t", "net"), TASK_DNS, 53, str(path))
        second.resolv_conf.write_text(resolv_conf(TASK_DNS))
        assert second.run("getent", "hosts", "web")[0] == 0


def test_relay_plane_listen_address_does_not_cause_forwarding_loop(tmp_path: Path) -> None:
    """Listen on port 53 of a loopback address in the process's own namespace, which requires
    root.
    """
    host = "127.177.53.1"
    with dns_process() as dns, socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.bind((host, 53))
        except OSError as error:
            pytest.skip(f"{host}:53: {error}")
        probe.close()
        dns.set_networks(zone("net", record("web", "10.0.0.2")))
        dns.resolv_conf.write_text(f"nameserver {host}\n")
        assert dns.listen(scope("t", "net", forwards=True), host, 53) == 53
        # The node's resolv.conf may list this process, which must not cause a loop.
        assert dns.status().resolvers == ()
        assert resolve(53, "example.org", host=host).rcode == Rcode.SERVFAIL


def test_own_resolver_is_queried_through_reused_sockets(tmp_path: Path) -> None:
    def bind(kind: socket.SocketKind, address: tuple[str, int]) -> socket.socket:
        sock = stack.enter_context(
            netns.run_inside(sandbox.namespace, lambda: socket.socket(socket.AF_INET, kind))
        )
        sock.settimeout(DEADLINE_S)
        sock.bind(address)
        return sock

    def respond(message: bytes, flags: int = 0x8180) -> bytes:
        return message[:2] + flags.to_bytes(2, "big") + message[4:]

    with dns_process() as dns, task(tmp_path) as sandbox, contextlib.ExitStack() as stack:
        udp, tcp = (bind(kind, ("127.0.0.5", 53)) for kind in (SOCK_DGRAM, SOCK_STREAM))
        tcp.listen()
        files = len(os.listdir(f"/proc/{dns.process.pid}/fd"))
        own = Scope(scope_id="t", networks=(), forwards=True, resolvers=("127.0.0.5",))
        dns.listen(own, TASK_DNS, 53, sandbox.namespace)
        client, ports = bind(SOCK_DGRAM, (LOOPBACK, 0)), set()
        # Each round has more pending queries than there are sockets.
        names = [f"n{number}.example.org" for number in range(3 * UPSTREAM_SOCKETS)]
        for _ in range(3):
            for name in names:
                client.sendto(query(name), (TASK_DNS, 53))
            for message, sender in reversed([udp.recvfrom(512) for _ in names]):
                udp.sendto(respond(message), sender)
                ports.add(sender[1])
            responses = [parse_response(client.recv(512)) for _ in names]
            assert {(r.question, r.rcode) for r in responses} == {((n, 1, 1), 0) for n in names}
        assert len(ports) > UPSTREAM_SOCKETS

        stream = bind(SOCK_STREAM, (LOOPBACK, 0))
        stream.connect((TASK_DNS, 53))
        for name in names:
            stream.sendall(frame(query(name)))
            message, sender = udp.recvfrom(512)
            udp.sendto(respond(message, 0x8380), sender)  # Truncated.
            with tcp.accept()[0] as connection:
                connection.sendall(frame(respond(connection.recv(512)[2:])))
                response = parse_response(stream.recv(512)[2:])
            assert (response.rcode, response.is_truncated) == (0, False)
        dns.request(SetScopes(unlisten=("t",)))
        assert len(os.listdir(f"/proc/{dns.process.pid}/fd")) == files
