"""A test cluster for the ingress: nodes, an external client, and tasks on a flat network.

The nodes are n1, n2 and n3 of a `Lab`, and n4 is the client. The ingress network is a single
bridge. Each node (10.255.0.<node>) and each task (10.255.0.<node><count>) has an `ingress`
interface on it. Each task is also linked to its node by a gateway subnet
(172.31.<node><count>.0/24), which carries its default route.
"""

from __future__ import annotations

import collections
import contextlib
import selectors
import socket
import struct
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from skep.netproxy.kernel.ingress.core.return_routes import IngressLink, SourceRoute
from skep.netproxy.kernel.links.core.names import mac_of
from tests.support.netns import NETNS_DIR, Lab, lab, run_in

NODES = ("n1", "n2", "n3")
CLIENT = "n4"
INTERFACE = "ingress"
OVERLAYS = ("10.255.0.0/24",)
DEADLINE_S = 10.0
LINGER_RESET = struct.pack("ii", 1, 0)


def enable_strict_rp_filter() -> None:
    """Enable strict reverse path filtering, as many distributions do."""
    for path in Path("/proc/sys/net/ipv4/conf").glob("*/rp_filter"):
        path.write_text("1")


class NameEchoServer:
    """A server in a task that responds with the task's name and the client's address."""

    def __init__(self, name: str, namespace: Path, port: int) -> None:
        self._name = name
        self._selector = selectors.DefaultSelector()
        self._wake, self._woken = socket.socketpair()
        self._selector.register(self._woken, selectors.EVENT_READ, None)
        run_in(namespace, self._open, port)
        self._thread = threading.Thread(target=self._serve, name=f"server {name}")
        self._thread.start()

    def close(self) -> None:
        self._wake.send(b"x")
        self._thread.join()
        for key in list(self._selector.get_map().values()):
            key.fileobj.close()  # type: ignore[union-attr]
        self._wake.close()
        self._selector.close()

    def _open(self, port: int) -> None:
        listener = socket.create_server(("0.0.0.0", port), backlog=1024)
        datagrams = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        datagrams.bind(("0.0.0.0", port))
        for sock, handle in ((listener, self._accept), (datagrams, self._respond_udp)):
            sock.setblocking(False)
            self._selector.register(sock, selectors.EVENT_READ, handle)

    def _serve(self) -> None:
        while True:
            for key, _ in self._selector.select():
                if key.data is None:
                    return
                with contextlib.suppress(BlockingIOError):
                    key.data(key.fileobj)

    def _accept(self, listener: socket.socket) -> None:
        connection, _ = listener.accept()
        self._selector.register(connection, selectors.EVENT_READ, self._respond_tcp)

    def _respond_tcp(self, connection: socket.socket) -> None:
        try:
            if connection.recv(100):
                connection.send(f"{self._name} {connection.getpeername()[0]}".encode())
                return
        except OSError:
            pass
        self._selector.unregister(connection)
        connection.close()

    def _respond_udp(self, datagrams: socket.socket) -> None:
        _, peer = datagrams.recvfrom(100)
        datagrams.sendto(f"{self._name} {peer[0]}".encode(), peer)


class IngressLab:
    """The ingress network and its tasks. Everything created here is removed with the lab."""

    def __init__(self, base_lab: Lab) -> None:
        self.lab = base_lab
        self.addresses: dict[str, str] = {}
        self._servers: list[NameEchoServer] = []
        self._overlay = f"{base_lab.name}-overlay"

    def create(self) -> None:
        self._ip("netns", "add", self._overlay)
        self._ip("-n", self._overlay, "link", "add", "br0", "type", "bridge")
        self.lab.command(
            NETNS_DIR / self._overlay,
            "sh",
            "-c",
            "echo 0 >/proc/sys/net/bridge/bridge-nf-call-iptables; :",
        )
        self._ip("-n", self._overlay, "link", "set", "br0", "up")
        for number, node in enumerate(NODES, 1):
            self._link(self.lab.path(node), f"10.255.0.{number}")
            run_in(self.lab.path(node), enable_strict_rp_filter)

    def routes(self, *nodes: str) -> tuple[SourceRoute, ...]:
        """Return the source routes for the given nodes, or for all nodes."""
        numbers = (NODES.index(node) + 1 for node in nodes or NODES)
        return tuple(SourceRoute(number, f"10.255.0.{number}") for number in numbers)

    def node(self, node: str) -> str:
        """Return the path of a node's network namespace."""
        return str(self.lab.path(node))

    def path(self, task: str) -> Path:
        """Return the path of a task's network namespace."""
        return NETNS_DIR / f"{self.lab.name}-{task}"

    def tasks(self, *tasks: str) -> dict[str, IngressLink]:
        """Return the tasks' ingress links by namespace path, in the form that `Ingress` expects."""
        return {str(self.path(task)): self._task_link(self.addresses[task]) for task in tasks}

    def _task_link(self, address: str) -> IngressLink:
        # The first digit of the last octet is the node number.
        return IngressLink(INTERFACE, address, address[:-1])

    def add_task(self, task: str, node: str, port: int = 80) -> str:
        """Add a task that serves on `port`, and return its address on the ingress network."""
        number = NODES.index(node) + 1
        count = sum(1 for a in self.addresses.values() if a.startswith(f"10.255.0.{number}"))
        address = f"10.255.0.{number}{count}"
        self._ip("netns", "add", self.path(task).name)
        self._ip("-n", self.path(task).name, "link", "set", "lo", "up")
        self._link(self.path(task), address)
        self._ip(
            *("-n", self.path(node).name, "link", "add", f"g{task}", "up", "type", "veth"),
            *("peer", "gateway", "netns", self.path(task).name),
        )
        ours, theirs = f"172.31.{number}{count}.1", f"172.31.{number}{count}.2"
        self._ip("-n", self.path(node).name, "addr", "add", f"{ours}/24", "dev", f"g{task}")
        self._ip("-n", self.path(task).name, "addr", "add", f"{theirs}/24", "dev", "gateway")
        self._ip("-n", self.path(task).name, "link", "set", "gateway", "up")
        self._ip("-n", self.path(task).name, "route", "add", "default", "via", ours)
        run_in(self.path(task), enable_strict_rp_filter)
        # Connections from earlier tests have lost their routes and send through the gateway. The
        # node would not respond to ARP requests from their addresses, which would break new
        # connections too.
        announce = Path("/proc/sys/net/ipv4/conf/gateway/arp_announce")
        run_in(self.path(task), announce.write_text, "2")
        self.addresses[task] = address
        self._servers.append(NameEchoServer(task, self.path(task), port))
        return address

    def gateways(self, task: str) -> tuple[str, ...]:
        """Return the subnet of the link between the task and its node."""
        return (f"172.31.{self.addresses[task].rpartition('.')[2]}.0/24",)

    def close(self) -> None:
        for server in self._servers:
            server.close()

    def _link(self, namespace: Path, address: str) -> None:
        """Attach a namespace to the ingress network."""
        port = f"i{address.rpartition('.')[2]}"
        self._ip(
            *("-n", self._overlay, "link", "add", port, "master", "br0", "up", "type", "veth"),
            *("peer", INTERFACE, "address", mac_of(address), "netns", namespace.name),
        )
        self._ip("-n", namespace.name, "addr", "add", f"{address}/24", "dev", INTERFACE)
        self._ip("-n", namespace.name, "link", "set", INTERFACE, "up")

    def _ip(self, *arguments: str) -> None:
        self.lab.command(Path("/proc/self/ns/net"), "ip", *arguments)


@contextlib.contextmanager
def ingress_lab() -> Iterator[IngressLab]:
    """Create the nodes and a client, and remove them on exit."""
    with lab(nodes=4) as base_lab:
        ingress = IngressLab(base_lab)
        try:
            ingress.create()
            yield ingress
        finally:
            ingress.close()


def count_responses(
    namespace: Path, address: str, port: int, count: int = 1
) -> collections.Counter[str]:
    """Open `count` TCP connections and tally their responses and errors."""

    def work() -> collections.Counter[str]:
        return collections.Counter(fetch_response(address, port) for _ in range(count))

    return run_in(namespace, work)


def fetch_response(address: str, port: int, timeout_s: float = 2.0) -> str:
    """Connect from the calling thread's namespace and return the response or the error."""
    try:
        with socket.create_connection((address, port), timeout=timeout_s) as connection:
            # Close with a reset, so that thousands of old connections do not exhaust the ports.
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, LINGER_RESET)
            connection.send(b"?")
            return connection.recv(100).decode() or "closed"
    except OSError as error:
        return repr(error)


def datagram_socket(namespace: Path, address: str, port: int) -> socket.socket:
    """Return a UDP socket in the namespace, connected to the address."""

    def work() -> socket.socket:
        sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        sock.settimeout(2.0)
        sock.connect((address, port))
        return sock

    return run_in(namespace, work)


def exchange(connection: socket.socket) -> str:
    """Send a request and return the response or the error."""
    try:
        connection.send(b"?")
        return connection.recv(100).decode() or "closed"
    except OSError as error:
        return repr(error)


def eventually(check: Callable[[], bool]) -> None:
    """Wait until the condition is true."""
    deadline = time.monotonic() + DEADLINE_S
    while not check():
        assert time.monotonic() < deadline, "timed out waiting for the condition"
        time.sleep(0.01)


class Load:
    """A context manager that opens connections continuously from background threads.

    `seen` counts responses by task name, and `errors` counts failures.
    """

    def __init__(self, namespace: Path, address: str, port: int, threads: int = 1) -> None:
        self.seen: collections.Counter[str] = collections.Counter()
        self.errors: collections.Counter[str] = collections.Counter()
        self._end = threading.Event()
        self._threads = [
            threading.Thread(target=run_in, args=(namespace, self._work, address, port))
            for _ in range(threads)
        ]

    def __enter__(self) -> Load:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._end.set()
        for thread in self._threads:
            thread.join()

    def total(self) -> int:
        return self.seen.total() + self.errors.total()

    def _work(self, address: str, port: int) -> None:
        while not self._end.is_set():
            response = fetch_response(address, port)
            if "(" in response:
                self.errors[response] += 1
            else:
                self.seen[response.split()[0]] += 1
