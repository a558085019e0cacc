"""Network namespaces for the nodes of a local cluster with the kernel's data plane.

Each node has one, as if it were a machine, and a bridge connects the nodes and this machine. The
namespaces have names, so that `ip netns exec` can be used for debugging.

The bridge is in a namespace of its own, the underlay: on the machine itself, frames that cross it
would pass the machine's packet filters (br_netfilter), and Docker's drop what it doesn't know.
"""

from __future__ import annotations

import ipaddress
import os
import shutil
import socket
import subprocess
from collections.abc import Callable, Iterable
from pathlib import Path

from skep.discovery.local import core, procs
from skep.errors import ErrorKind, OperationError

NAMED = Path("/run/netns")
# This machine's own place on the bridge, above all nodes.
OWN_NUMBER = 254
# Interfaces of the underlay, beside the nodes' ports, whose names have a dash.
BRIDGE, MACHINE_PORT = "bridge", "machine"


def make(cluster: core.LocalCluster, warn: Callable[[str], None]) -> None:
    """Create what is missing; the relay plane needs nothing. Raises OperationError."""
    if cluster.plane is not core.Plane.KERNEL:
        return
    if os.geteuid() != 0:
        raise OperationError(
            "the kernel's data plane needs root: it makes network namespaces; use sudo, or leave "
            "--plane out",
            ErrorKind.REFUSED,
        )
    if not (NAMED / _underlay(cluster)).exists():
        _make_underlay(cluster)
    if not _is_link(_cable(cluster.block)):
        _connect_machine(cluster)
    from skep.localcluster import masquerade

    masquerade.begin(_cable(cluster.block), f"172.30.{cluster.block}.0/24", warn)
    for node in cluster.nodes:
        if not (NAMED / cluster.namespace(node)).exists():
            _make_node(cluster, node)


def remove(cluster: core.LocalCluster) -> None:
    """Remove all namespaces and this machine's cable; missing ones are fine. Raises
    OperationError."""
    if cluster.plane is core.Plane.KERNEL:
        remove_block(cluster.block)


def remove_block(block: int) -> None:
    """Remove all namespaces of a cluster by its block, and this machine's cable. Raises
    OperationError."""
    if _is_link(_cable(block)):
        from skep.localcluster import masquerade

        masquerade.end(_cable(block))
        _run("link", "delete", _cable(block))
    for path in NAMED.glob(f"skep-{block}-*"):
        _run("netns", "delete", path.name)


def blocks_of(pids: Iterable[int]) -> set[int]:
    """The blocks of the clusters in whose namespaces these processes run."""
    inside = {_inode(procs.PROC / str(pid) / "ns/net") for pid in pids} - {None}
    named = (path for path in NAMED.glob("skep-*-*") if _inode(path) in inside)
    return {int(path.name.split("-")[1]) for path in named}


def _inode(path: Path) -> int | None:
    try:
        return path.stat().st_ino
    except OSError:
        return None


def remove_node(cluster: core.LocalCluster, node: core.LocalNode) -> None:
    """Remove one node's namespace; a missing one is fine. Raises OperationError."""
    if cluster.plane is not core.Plane.KERNEL:
        return
    # It would also disappear with its namespace, but only after a while.
    if _is_link(_port(cluster, node), _underlay(cluster)):
        _run("-n", _underlay(cluster), "link", "delete", _port(cluster, node))
    if (NAMED / cluster.namespace(node)).exists():
        _run("netns", "delete", cluster.namespace(node))


def is_taken(block: int) -> bool:
    """Whether a cluster of any home has namespaces of this block."""
    return any(NAMED.glob(f"skep-{block}-*")) or _is_link(_cable(block))


def is_there(cluster: core.LocalCluster, node: core.LocalNode) -> bool:
    """Whether commands can run on this node."""
    path = NAMED / cluster.namespace(node)
    return cluster.plane is not core.Plane.KERNEL or path.exists()


def entering(cluster: core.LocalCluster, node: core.LocalNode) -> tuple[str, ...]:
    """The beginning of a command line that runs on this node."""
    if cluster.plane is not core.Plane.KERNEL:
        return ()
    return (_tool("nsenter"), f"--net={NAMED / cluster.namespace(node)}", "--")


def _underlay(cluster: core.LocalCluster) -> str:
    # Too long for the name of a node.
    return f"skep-{cluster.block}-underlay"


def _cable(block: int) -> str:
    """This machine's own interface on the bridge."""
    return f"skep{block}"


def _port(cluster: core.LocalCluster, node: core.LocalNode) -> str:
    return f"{_cable(cluster.block)}-{node.name}"


def _is_link(name: str, namespace: str = "") -> bool:
    if not namespace:
        # Unlike /sys, this shows the current namespace.
        return any(name == found for _, found in socket.if_nameindex())
    command = (_tool("ip"), "-n", namespace, "link", "show", name)
    return subprocess.run(command, capture_output=True, check=False).returncode == 0


def _make_underlay(cluster: core.LocalCluster) -> None:
    underlay, cable = _underlay(cluster), _cable(cluster.block)
    _run("netns", "add", underlay)
    _batch(f"link add {BRIDGE} type bridge\nlink set {BRIDGE} up\n", underlay)
    if not _is_link(cable):
        return
    # An earlier release has started this cluster, with the bridge on the machine itself.
    _run("link", "delete", cable)
    for port in (_port(cluster, node) for node in cluster.nodes):
        if _is_link(port):
            _run("link", "set", port, "netns", underlay)
            _run("-n", underlay, "link", "set", port, "master", BRIDGE, "up")


def _connect_machine(cluster: core.LocalCluster) -> None:
    underlay, cable = _underlay(cluster), _cable(cluster.block)
    _batch(
        f"link add {cable} type veth peer name {MACHINE_PORT} netns {underlay}\n"
        f"addr add 172.30.{cluster.block}.{OWN_NUMBER}/24 dev {cable}\n"
        f"link set {cable} up\n"
    )
    _run("-n", underlay, "link", "set", MACHINE_PORT, "master", BRIDGE, "up")


def _make_node(cluster: core.LocalCluster, node: core.LocalNode) -> None:
    namespace, port = cluster.namespace(node), _port(cluster, node)
    _run("netns", "add", namespace)
    _batch(
        f"link add {port} type veth peer name eth0 netns {namespace}\n"
        f"link set {port} master {BRIDGE} up\n",
        _underlay(cluster),
    )
    _batch(
        f"link set lo up\nlink set eth0 address {_mac(cluster.host(node))} up\n"
        f"addr add {cluster.host(node)}/24 dev eth0\n"
        f"route add default via 172.30.{cluster.block}.{OWN_NUMBER}\n",
        namespace,
    )


def _mac(address: str) -> str:
    """The hardware address for an address. It must not change when a node is removed and added
    again: the others remember it for half a minute."""
    return "02:42:" + ipaddress.IPv4Address(address).packed.hex(":")


def _batch(lines: str, namespace: str = "") -> None:
    inside = ("-n", namespace) if namespace else ()
    _run(*inside, "-batch", "-", text=lines)


def _run(*arguments: str, text: str = "") -> None:
    done = subprocess.run(
        (_tool("ip"), *arguments), input=text, capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise OperationError(f"ip {' '.join(arguments)}: {done.stderr.strip()}")


def _tool(name: str) -> str:
    found = shutil.which(name)
    if found is None:
        package = {"ip": "iproute2", "nsenter": "util-linux"}[name]
        raise OperationError(
            f"{name} is not there, which the kernel's data plane needs; install {package}"
        )
    return found
