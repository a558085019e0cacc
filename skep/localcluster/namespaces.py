"""Network namespaces for the nodes of a local cluster that uses the kernel data plane.

Each node has its own namespace, like a separate machine, and a bridge connects the nodes and the
host. The namespaces are named, so that `ip netns exec` can be used for debugging.

The bridge is in a dedicated namespace, the underlay. In the host's namespace, bridged frames would
pass through the host's packet filters (br_netfilter), where Docker's rules drop unknown traffic.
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

NETNS_DIR = Path("/run/netns")
# The last octet of the host's address on the bridge, higher than any node's.
HOST_NUMBER = 254
# Interface names in the underlay. They cannot clash with node ports, which contain a dash.
BRIDGE, MACHINE_PORT = "bridge", "machine"


def create(cluster: core.LocalCluster, warn: Callable[[str], None]) -> None:
    """Create any missing namespaces and links. The relay data plane needs none.

    Raises:
        OperationError: The user is not root, or an `ip` command failed.
    """
    if cluster.plane is not core.Plane.KERNEL:
        return
    if os.geteuid() != 0:
        raise OperationError(
            "the kernel data plane requires root to create network namespaces; use sudo, or omit "
            "--plane",
            ErrorKind.REFUSED,
        )
    if not (NETNS_DIR / _underlay(cluster)).exists():
        _make_underlay(cluster)
    if not _link_exists(_host_interface(cluster.block)):
        _connect_machine(cluster)
    from skep.localcluster import masquerade

    masquerade.enable(_host_interface(cluster.block), f"172.30.{cluster.block}.0/24", warn)
    for node in cluster.nodes:
        if not (NETNS_DIR / cluster.namespace(node)).exists():
            _make_node(cluster, node)


def remove(cluster: core.LocalCluster) -> None:
    """Remove the cluster's namespaces and host interface, if they exist."""
    if cluster.plane is core.Plane.KERNEL:
        remove_block(cluster.block)


def remove_block(block: int) -> None:
    """Remove the namespaces and host interface of the cluster that uses this block."""
    if _link_exists(_host_interface(block)):
        from skep.localcluster import masquerade

        masquerade.disable(_host_interface(block))
        _run("link", "delete", _host_interface(block))
    for path in NETNS_DIR.glob(f"skep-{block}-*"):
        _run("netns", "delete", path.name)


def blocks_of(pids: Iterable[int]) -> set[int]:
    """Return the blocks of the clusters that these processes run in."""
    inodes = {_inode(procs.PROC / str(pid) / "ns/net") for pid in pids} - {None}
    namespace_paths = (path for path in NETNS_DIR.glob("skep-*-*") if _inode(path) in inodes)
    return {int(path.name.split("-")[1]) for path in namespace_paths}


def _inode(path: Path) -> int | None:
    try:
        return path.stat().st_ino
    except OSError:
        return None


def remove_node(cluster: core.LocalCluster, node: core.LocalNode) -> None:
    """Remove a node's namespace, if it exists."""
    if cluster.plane is not core.Plane.KERNEL:
        return
    # Deleting the namespace would also remove the link, but only after a delay.
    if _link_exists(_port(cluster, node), _underlay(cluster)):
        _run("-n", _underlay(cluster), "link", "delete", _port(cluster, node))
    if (NETNS_DIR / cluster.namespace(node)).exists():
        _run("netns", "delete", cluster.namespace(node))


def is_taken(block: int) -> bool:
    """Return whether any cluster on this machine has namespaces or links for this block."""
    return any(NETNS_DIR.glob(f"skep-{block}-*")) or _link_exists(_host_interface(block))


def can_enter(cluster: core.LocalCluster, node: core.LocalNode) -> bool:
    """Return whether commands can run on this node.

    With the kernel data plane, this requires the node's namespace to exist.
    """
    path = NETNS_DIR / cluster.namespace(node)
    return cluster.plane is not core.Plane.KERNEL or path.exists()


def command_prefix(cluster: core.LocalCluster, node: core.LocalNode) -> tuple[str, ...]:
    """Return the prefix that runs a command in the node's network namespace."""
    if cluster.plane is not core.Plane.KERNEL:
        return ()
    return (_find_tool("nsenter"), f"--net={NETNS_DIR / cluster.namespace(node)}", "--")


def _underlay(cluster: core.LocalCluster) -> str:
    # "underlay" is too long to be a node name, so the two cannot clash.
    return f"skep-{cluster.block}-underlay"


def _host_interface(block: int) -> str:
    """Return the name of the host's interface on the bridge."""
    return f"skep{block}"


def _port(cluster: core.LocalCluster, node: core.LocalNode) -> str:
    return f"{_host_interface(cluster.block)}-{node.name}"


def _link_exists(name: str, namespace: str = "") -> bool:
    if not namespace:
        # Unlike /sys, this reflects the current network namespace.
        return any(name == interface for _, interface in socket.if_nameindex())
    command = (_find_tool("ip"), "-n", namespace, "link", "show", name)
    return subprocess.run(command, capture_output=True, check=False).returncode == 0


def _make_underlay(cluster: core.LocalCluster) -> None:
    underlay = _underlay(cluster)
    _run("netns", "add", underlay)
    _batch(f"link add {BRIDGE} type bridge\nlink set {BRIDGE} up\n", underlay)


def _connect_machine(cluster: core.LocalCluster) -> None:
    underlay, host_interface = _underlay(cluster), _host_interface(cluster.block)
    _batch(
        f"link add {host_interface} type veth peer name {MACHINE_PORT} netns {underlay}\n"
        f"addr add 172.30.{cluster.block}.{HOST_NUMBER}/24 dev {host_interface}\n"
        f"link set {host_interface} up\n"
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
        f"route add default via 172.30.{cluster.block}.{HOST_NUMBER}\n",
        namespace,
    )


def _mac(address: str) -> str:
    """Derive a MAC address from an IP address.

    The MAC address must not change when a node is removed and added again, because other nodes
    cache it for 30 seconds.
    """
    return "02:42:" + ipaddress.IPv4Address(address).packed.hex(":")


def _batch(lines: str, namespace: str = "") -> None:
    namespace_args = ("-n", namespace) if namespace else ()
    _run(*namespace_args, "-batch", "-", text=lines)


def _run(*arguments: str, text: str = "") -> None:
    result = subprocess.run(
        (_find_tool("ip"), *arguments), input=text, capture_output=True, text=True, check=False
    )
    if result.returncode:
        raise OperationError(f"ip {' '.join(arguments)}: {result.stderr.strip()}")


def _find_tool(name: str) -> str:
    path = shutil.which(name)
    if path is None:
        package = {"ip": "iproute2", "nsenter": "util-linux"}[name]
        raise OperationError(
            f"{name} not found, but the kernel data plane requires it; install {package}"
        )
    return path
