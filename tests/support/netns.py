"""Simulates networks on one machine, with a network namespace for each switch and host.

The real host and parallel tests cannot see any of it. A `Lab` is the common case: nodes on one
switch. Code runs in a namespace either as a function in a dedicated thread or as a process.
"""

from __future__ import annotations

import contextlib
import ctypes
import itertools
import os
import secrets
import shutil
import subprocess
import threading
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, TypeVar

import pytest

T = TypeVar("T")

NETNS_DIR = Path("/run/netns")
UNDERLAY_PREFIX = 24
# The first three bytes of the addresses in a `Lab`.
PRIVATE, PUBLIC = "10.200.0", "203.0.113"
CLONE_NEWNET = 0x40000000
COMMAND_TIMEOUT_S = 30.0
# The MTU of switch ports, which therefore never limit a path.
PORT_MTU = 9216


def run_in(namespace: Path, work: Callable[..., T], *args: Any) -> T:
    """Run `work(*args)` in a new thread in the namespace. Return its result or raise its error."""
    libc = ctypes.CDLL(None, use_errno=True)
    results: list[T] = []
    errors: list[BaseException] = []

    def enter_and_work() -> None:
        try:
            fd = os.open(namespace, os.O_RDONLY | os.O_CLOEXEC)
            try:
                if libc.setns(fd, CLONE_NEWNET) != 0:
                    code = ctypes.get_errno()
                    raise OSError(code, os.strerror(code), str(namespace))
            finally:
                os.close(fd)
            results.append(work(*args))
        except BaseException as error:
            errors.append(error)

    thread = threading.Thread(target=enter_and_work, name=f"in {namespace.name}")
    thread.start()
    thread.join()
    if errors:
        raise errors[0]
    return results[0]


class Namespace:
    """A network namespace. `prefix` distinguishes it from those of concurrent tests."""

    def __init__(self, prefix: str, name: str) -> None:
        self.name = name
        self.path = NETNS_DIR / f"{prefix}-{name}"
        subprocess.run(("ip", "netns", "add", self.path.name), check=True)
        self.configure("ip link set lo up")

    def configure(self, script: str, stdin: str = "") -> str:
        """Run a shell script in the network namespace, and return its output. It must succeed."""
        result = subprocess.run(
            ("nsenter", f"--net={self.path}", "sh", "-ec", script),
            input=stdin,
            capture_output=True,
            text=True,
            timeout=COMMAND_TIMEOUT_S,
        )
        assert result.returncode == 0, f"{self.name}: {script}: {result.stderr}"
        return result.stdout

    def nft(self, ruleset: str) -> None:
        """Apply nftables commands atomically."""
        self.configure("nft -f -", ruleset)

    def call(self, work: Callable[[], T]) -> T:
        """Call a function whose sockets belong to this namespace."""
        return run_in(self.path, work)

    def remove(self) -> None:
        subprocess.run(("ip", "netns", "delete", self.path.name), check=True)


class Switch(Namespace):
    """An Ethernet segment, whose frames bypass netfilter. Its ports are p0, p1, and so on."""

    def __init__(self, prefix: str, name: str) -> None:
        super().__init__(prefix, name)
        self._ports = itertools.count()
        self.configure(
            "ip link add br0 up type bridge mcast_snooping 0\n"
            "for file in /proc/sys/net/bridge/bridge-nf-call-*; do\n"
            '    [ ! -e "$file" ] || echo 0 >"$file"\n'
            "done"
        )

    def add_port(self, host: Host, interface: str, mtu: int) -> str:
        """Connect a new interface of `host`, and return the name of the switch's port."""
        port = f"p{next(self._ports)}"
        self.configure(
            f"ip link add {port} mtu {PORT_MTU} master br0 up "
            f"type veth peer {interface} mtu {mtu} netns {host.path.name}"
        )
        return port


class Host(Namespace):
    """A router, a client, or the network side of a machine.

    Attributes:
        address: The first address of the first interface.
    """

    def __init__(self, prefix: str, name: str) -> None:
        super().__init__(prefix, name)
        self.address = ""
        self._interfaces = itertools.count()

    def connect(self, switch: Switch, *addresses: str, via: str = "", mtu: int = 1500) -> str:
        """Add an interface, and return its name: eth0, eth1, and so on.

        Args:
            switch: The segment to connect to.
            addresses: IPv4 or IPv6 addresses, with their prefix lengths.
            via: Default gateways, separated by spaces.
            mtu: The interface's MTU.
        """
        interface = f"eth{next(self._interfaces)}"
        port = switch.add_port(self, interface, mtu)
        commands = [
            f"ip link set {interface} up",
            *(f"ip address add {ip} dev {interface} {'nodad' * (':' in ip)}" for ip in addresses),
            *(f"ip route replace default via {gateway}" for gateway in via.split()),
            # A new link drops packets for up to a second, unless it is queried.
            f"ip link show {interface}",
        ]
        self.configure("\n".join(commands))
        switch.configure(f"ip link show {port}")
        self.address = self.address or addresses[0].partition("/")[0]
        return interface

    def enable_forwarding(self) -> None:
        self.configure("sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1")

    def drop(self, match: str, hook: str = "input") -> None:
        """Silently drop the packets that an nftables expression matches, until `heal`."""
        self.nft(
            f"table inet faults {{ chain {hook} {{ "
            f"type filter hook {hook} priority -310; {match} drop; }}; }}"
        )

    def heal(self) -> None:
        """Undo `drop`."""
        self.nft("table inet faults\ndelete table inet faults")


class Lab:
    """Nodes "n1", "n2", ... with the addresses 1, 2, ... of `network` on eth0."""

    def __init__(self, nodes: int, mtu: int = 1500, network: str = PRIVATE) -> None:
        self.name = f"skt-{secrets.token_hex(4)}"
        self.nodes = tuple(f"n{number}" for number in range(1, nodes + 1))
        self._mtu, self._network = mtu, network
        self._processes: list[subprocess.Popen[str]] = []

    def make(self) -> None:
        """Create the namespaces and the underlay. Call `remove` afterwards, even if this fails."""
        self._switch = Switch(self.name, "sw")
        for node in self.nodes:
            address = f"{self.address(node)}/{UNDERLAY_PREFIX}"
            Host(self.name, node).connect(self._switch, address, mtu=self._mtu)

    def address(self, node: str) -> str:
        """Return a node's address on the underlay."""
        return f"{self._network}.{self.nodes.index(node) + 1}"

    def path(self, node: str) -> Path:
        """Return the path of a node's network namespace."""
        return NETNS_DIR / f"{self.name}-{node}"

    def run(self, node: str, work: Callable[..., T], *args: Any) -> T:
        """Run `work(*args)` on the node; see `run_in`."""
        return run_in(self.path(node), work, *args)

    def start(self, namespace: Path, *command: str) -> subprocess.Popen[str]:
        """Start a process in a namespace. `remove` kills it if it is still running.

        Its standard streams are text pipes. It shares the host's mounts and files.
        """

        def start() -> subprocess.Popen[str]:
            pipe = subprocess.PIPE
            return subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True)

        # A process inherits the namespace of the thread that starts it.
        process = run_in(namespace, start)
        self._processes.append(process)
        return process

    def command(self, namespace: Path, *command: str) -> str:
        """Run a command in a namespace and return its output. Raises AssertionError if it fails."""
        result = self.attempt(namespace, *command)
        assert result.returncode == 0, f"{command}: {result.stderr or result.stdout}"
        return result.stdout

    def attempt(self, namespace: Path, *command: str) -> subprocess.CompletedProcess[str]:
        """Run a command in a namespace and return the result, regardless of the exit code."""
        return run_in(namespace, _run, command)

    def cut(self, node: str, *, is_cut: bool = True) -> None:
        """Disconnect the node from the underlay, or reconnect it."""
        port = f"p{self.nodes.index(node)}"
        self._switch.configure(f"ip link set {port} {'down' if is_cut else 'up'}")
        if not is_cut:
            # As in `Host.connect`, querying both ends makes the link pass packets at once.
            self._switch.configure(f"ip link show {port}")
            self.command(self.path(node), "ip", "link", "show", "eth0")

    def detach(self, node: str, *, is_detached: bool = True) -> None:
        """Drop all of the node's packets, or pass them again. Unlike `cut`, its link stays up."""
        port = f"p{self.nodes.index(node)}"
        self._switch.configure(f"ip link set {port} {'nomaster' if is_detached else 'master br0'}")

    def reset(self, node: str) -> None:
        """Replace a node's namespace with a new, detached one, as a reboot does."""
        port = f"p{self.nodes.index(node)}"
        mac = self.command(self.path(node), "ip", "-brief", "link", "show", "eth0").split()[2]
        self._switch.configure(f"ip link delete {port}")
        subprocess.run(("ip", "netns", "delete", self.path(node).name), check=True)
        host = Host(self.name, node)
        self._switch.configure(
            f"ip link add {port} mtu {PORT_MTU} up type veth "
            f"peer eth0 address {mac} mtu {self._mtu} netns {host.path.name}"
        )
        address = f"{self.address(node)}/{UNDERLAY_PREFIX}"
        host.configure(f"ip link set eth0 up; ip address add {address} dev eth0")

    def partition(self, node: str, peers: Sequence[str]) -> None:
        """Drop all frames between a node and its peers in the switch, until `heal`."""
        port, *others = (f"p{self.nodes.index(name)}" for name in (node, *peers))
        group = f"{{ {', '.join(others)} }}"
        self._switch.nft(
            "table bridge faults { chain forward { type filter hook forward priority 0; "
            f"iifname {port} oifname {group} drop; iifname {group} oifname {port} drop; }}; }}"
        )

    def heal(self) -> None:
        """Undo `partition`."""
        self._switch.nft("delete table bridge faults")

    def remove(self) -> None:
        """Kill the processes from `start` and remove all namespaces. Idempotent."""
        for process in self._processes:
            process.kill()
            process.communicate()
        self._processes.clear()
        for path in NETNS_DIR.glob(f"{self.name}-*"):
            subprocess.run(("ip", "netns", "delete", path.name), check=True)


@contextlib.contextmanager
def lab(nodes: int, mtu: int = 1500, network: str = PRIVATE) -> Iterator[Lab]:
    """Create a lab with this many nodes, and remove it when the context exits."""
    instance = Lab(nodes, mtu, network)
    try:
        instance.make()
        yield instance
    finally:
        instance.remove()


def unavailable_reason() -> str:
    """Return the reason why this host cannot run a `Lab`, or "" if it can."""
    if os.geteuid() != 0:
        return "network namespaces require root"
    if shutil.which("nft") is None:
        return "nft not found: apt-get install nftables"
    probe = (
        "ip link add skt-b type bridge && ip link add skt-v type veth peer skt-w && "
        "ip link add skt-x type vxlan id 1 local 127.0.0.1 dstport 4789"
    )
    result = _run(["unshare", "--net", "sh", "-ec", probe])
    return (
        f"network namespaces, veth or VXLAN not supported: {result.stderr}"
        if result.returncode
        else ""
    )


def needs_namespaces() -> pytest.MarkDecorator:
    """Return a mark for `pytestmark` that skips tests if a `Lab` cannot run."""
    reason = unavailable_reason()
    return pytest.mark.skipif(bool(reason), reason=reason)


def _run(command: Sequence[str]) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        command, capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S, check=False
    )
