"""Lists and removes the kernel resources created by netproxy.

Resources are discovered from their tags and the node's runtime directory, independently of the
desired state.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from skep.errors import Rejected, Retryable
from skep.netproxy.kernel.bpf.adapters import cgroup
from skep.netproxy.kernel.host.core import access_table, router_table, vxlan_table
from skep.netproxy.kernel.ingress.adapters.ingress import Ingress
from skep.netproxy.kernel.ingress.core import table as ingress
from skep.netproxy.kernel.links.adapters import messages
from skep.netproxy.kernel.links.adapters.node_config import NodeConfig
from skep.netproxy.kernel.links.core.names import (
    HOST_INGRESS,
    WIREGUARD,
    interface_name,
    parse_tag,
)
from skep.netproxy.kernel.links.core.observed import LinkRecord
from skep.netproxy.kernel.nft.adapters.nft import Nft
from skep.netproxy.kernel.vips.adapters import bpf_vips
from skep.netproxy.kernel.wireguard.adapters import program
from skep.netproxy.linux import netns
from skep.netproxy.linux.netlink import Netlink

PROC = Path("/proc")
KINDS = {
    "bridge": "bridges",
    "vxlan": "VXLAN devices",
    "veth": "veth pairs",
    "wireguard": "WireGuard devices",
    "tun": "WireGuard devices (wireguard-go)",
}


# ------------------------------------------------------------------------------------- listing


def list_resources(config: NodeConfig) -> tuple[str, ...]:
    """Return a one-line description of each of the node's kernel resources.

    The process must be in the node's network namespace.

    Raises:
        OSError: Failed to read the kernel state.
        Retryable: Failed to read the nftables ruleset.
    """
    return tuple(_describe_resources(config))


def _describe_resources(config: NodeConfig) -> Iterator[str]:
    for path in (config.sandbox, config.tunnel):
        if netns.is_namespace(path):
            counts = Counter(link.kind for link in netns.run_inside(path, _links))
            summaries = [f"{counts[kind]} {name}" for kind, name in KINDS.items() if counts[kind]]
            yield f"network namespace {path} ({', '.join(summaries) or 'empty'})"
    for task_id in config.task_ids():
        yield f"network namespace of task {task_id}"
    for link in _links():
        if parse_tag(link.alias, config.node) is not None:
            yield f"interface {link.name}"
    with contextlib.suppress(Rejected):  # no libnftables, so no tables
        for table in (ingress.table_of(config.node), vxlan_table.table_of(config.node)):
            if Nft().has(table):
                yield f"nftables table ip {table}"
        for table in (router_table.table_of(config.node), access_table.table_of(config.node)):
            if Nft().has(table, "inet"):
                yield f"nftables table inet {table}"
    if cgroup.root() is not None and (directory := bpf_vips.cgroup_path(config.node)).exists():
        programs: list[str] = []
        with contextlib.suppress(OSError):  # no bpf(2), so no programs
            programs = cgroup.program_names(directory, bpf_vips.ALL_ATTACH_TYPES)
        yield f"cgroup {directory} ({len(programs)} BPF programs)"


def namespaces(config: NodeConfig) -> dict[str, Path]:
    """Return the paths of the tasks' network namespaces, keyed by task ID."""
    paths = {task_id: config.tasks / task_id for task_id in config.task_ids()}
    return {task_id: path for task_id, path in paths.items() if netns.is_namespace(path)}


# ------------------------------------------------------------------------------------- removal


async def clean(config: NodeConfig) -> tuple[str, ...]:
    """Remove all of the node's kernel resources and return any error messages."""
    loop, problems = asyncio.get_running_loop(), list[str]()
    for component, cleanup in (("rules", _clean_rules), ("networks", clean_links)):
        try:
            problems += await loop.run_in_executor(None, cleanup, config)
        except (OSError, Rejected, Retryable) as error:
            problems.append(f"{component}: {error}")
    return tuple(problems)


def _clean_rules(config: NodeConfig) -> tuple[str, ...]:
    problems = Ingress(config.node, None, HOST_INGRESS).clean()
    Nft().delete(vxlan_table.table_of(config.node))
    Nft().delete(router_table.table_of(config.node), router_table.FAMILY)
    Nft().delete(access_table.table_of(config.node), access_table.FAMILY)
    bpf_vips.remove(config.node)
    return problems


def clean_links(config: NodeConfig) -> tuple[str, ...]:
    """Remove the node's interfaces, namespaces and files, leaving the rest of the host untouched.

    The node must not have an open `Links` instance.

    Raises:
        OSError: A removal failed. Call again to remove the remaining resources.
    """

    def enter_and_clean() -> None:
        config.enter()
        _clean_links(config)

    netns.run_in_thread(enter_and_clean)
    return ()


def _clean_links(config: NodeConfig) -> None:
    node_namespaces = (config.sandbox, config.tunnel)
    for path in node_namespaces:
        if netns.is_namespace(path):
            netns.run_inside(path, _delete_all_links)
    _delete_tagged_links(config.node)
    for task_id in config.task_ids():
        path = config.tasks / task_id
        if netns.is_namespace(path):
            netns.run_inside(path, lambda: _delete_tagged_links(config.node))
        netns.remove(path)
    for path in node_namespaces:
        netns.remove(path)
    program.stop_process(interface_name(WIREGUARD, config.node))
    for path in _process_namespaces():
        # A namespace without a bind mount disappears when its processes exit, which can happen at
        # any time.
        with contextlib.suppress(FileNotFoundError, ProcessLookupError, PermissionError):
            netns.run_inside(path, lambda: _delete_tagged_links(config.node))
    for directory in (config.tasks, config.home):
        try:
            directory.rmdir()
        except OSError as error:
            # Other processes also store files in these directories.
            if error.errno not in (errno.ENOTEMPTY, errno.ENOENT):
                raise


def _delete_all_links() -> None:
    """Delete all links, tagged or not, in the current sandbox or tunnel namespace."""
    with Netlink() as netlink:
        indexes = [link.index for link in messages.links(netlink) if link.kind in KINDS]
        netlink.execute(messages.drop_links(indexes), ignore=(errno.ENODEV,))


def _delete_tagged_links(node: str) -> None:
    with Netlink() as netlink:
        for link in messages.links(netlink):
            is_unfinished = link.name == interface_name(WIREGUARD, node)
            if is_unfinished or (link.name != "lo" and parse_tag(link.alias, node) is not None):
                # Delete links individually, because this namespace may already use link groups.
                netlink.execute([messages.drop_link(link.index)], ignore=(errno.ENODEV,))


def _process_namespaces() -> list[Path]:
    """Return a path for each network namespace used by a process, except the current one."""
    paths_by_inode: dict[int, Path] = {}
    for pid in os.listdir(PROC):
        if pid.isdigit():
            path = PROC / pid / "ns/net"
            with contextlib.suppress(OSError):  # the process has exited
                paths_by_inode.setdefault(os.stat(path).st_ino, path)
    paths_by_inode.pop(os.stat(netns.OWN).st_ino, None)
    return list(paths_by_inode.values())


def _links() -> tuple[LinkRecord, ...]:
    with Netlink() as netlink:
        return messages.links(netlink)
