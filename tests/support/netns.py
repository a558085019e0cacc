"""Simulates several nodes on one machine, as network namespaces connected by an underlay.

A `Lab` has one namespace per node. The bridge that connects them is in a separate namespace, so the
host and parallel tests cannot see any of it. Namespaces are identified by path. Code runs in them
either as a function in a dedicated thread or as a process.
"""

from __future__ import annotations

import contextlib
import ctypes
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
CLONE_NEWNET = 0x40000000
COMMAND_TIMEOUT_S = 30.0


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


class Lab:
    """Nodes "n1", "n2", ... with the addresses 10.200.0.1, 10.200.0.2, ... on eth0."""

    def __init__(self, nodes: int, mtu: int = 1500) -> None:
        self.name = f"skt-{secrets.token_hex(4)}"
        self.nodes = tuple(f"n{number}" for number in range(1, nodes + 1))
        self._mtu = mtu
        self._processes: list[subprocess.Popen[str]] = []

    def make(self) -> None:
        """Create the namespaces and the underlay. Call `remove` afterwards, even if this fails."""
        switch = f"{self.name}-sw"
        _ip("netns", "add", switch)
        _ip("-n", switch, "link", "add", "br0", "mtu", str(self._mtu), "type", "bridge")
        # Otherwise the host firewall would process every bridged frame.
        run_in(NETNS_DIR / switch, _disable_bridge_netfilter)
        _ip("-n", switch, "link", "set", "br0", "up")
        for number, node in enumerate(self.nodes, 1):
            inside, port, mtu = f"{self.name}-{node}", f"p{number}", str(self._mtu)
            _ip("netns", "add", inside)
            _ip(
                *("-n", switch, "link", "add", port, "mtu", mtu, "master", "br0", "up"),
                *("type", "veth", "peer", "eth0", "mtu", mtu, "netns", inside),
            )
            address = f"{self.address(node)}/{UNDERLAY_PREFIX}"
            _ip("-n", inside, "addr", "add", address, "dev", "eth0")
            _ip("-n", inside, "link", "set", "lo", "up")
            _ip("-n", inside, "link", "set", "eth0", "up")
            self._settle(node)

    def address(self, node: str) -> str:
        """Return a node's address on the underlay."""
        return f"10.200.0.{self.nodes.index(node) + 1}"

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
        port = f"p{self.nodes.index(node) + 1}"
        _ip("-n", f"{self.name}-sw", "link", "set", port, "down" if is_cut else "up")
        if not is_cut:
            self._settle(node)

    def _settle(self, node: str) -> None:
        """Wait until both ends of a node's link pass packets.

        The kernel can take up to a second to activate a link after it is set up, and drops packets
        until then. Querying the link makes the kernel finish the pending change first.
        """
        _ip("-n", f"{self.name}-sw", "link", "show", f"p{self.nodes.index(node) + 1}")
        _ip("-n", f"{self.name}-{node}", "link", "show", "eth0")

    def remove(self) -> None:
        """Kill the processes from `start` and remove all namespaces. Idempotent."""
        for process in self._processes:
            process.kill()
            process.communicate()
        self._processes.clear()
        for path in NETNS_DIR.glob(f"{self.name}-*"):
            _ip("netns", "delete", path.name)


@contextlib.contextmanager
def lab(nodes: int, mtu: int = 1500) -> Iterator[Lab]:
    """Create a lab with this many nodes, and remove it when the context exits."""
    instance = Lab(nodes, mtu)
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


def _disable_bridge_netfilter() -> None:
    for path in Path("/proc/sys/net/bridge").glob("bridge-nf-call-*"):
        path.write_text("0")


def _ip(*args: str) -> None:
    result = _run(["ip", *args])
    assert result.returncode == 0, f"ip {' '.join(args)}: {result.stderr}"


def _run(command: Sequence[str]) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        command, capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S, check=False
    )
