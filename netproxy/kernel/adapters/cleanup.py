"""Lists and removes what one node's netproxy has in the kernel.

It is found by tags and by the node's own folder, whatever was once wanted.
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
    "veth": "virtual cables",
    "wireguard": "WireGuard devices",
    "tun": "WireGuard devices of wireguard-go",
}


# ------------------------------------------------------------------------------------- listing


def look(config: NodeConfig) -> tuple[str, ...]:
    """One line for each thing that is there. The process must be in the node's own namespace.

    Raises OSError and Retryable if the kernel can't be read.
    """
    return tuple(_left(config))


def _left(config: NodeConfig) -> Iterator[str]:
    for path in (config.sandbox, config.tunnel):
        if netns.is_namespace(path):
            counts = Counter(link.kind for link in netns.run_inside(path, _links))
            each = [f"{counts[kind]} {name}" for kind, name in KINDS.items() if counts[kind]]
            yield f"network namespace {path} ({', '.join(each) or 'empty'})"
    for task_id in config.task_ids():
        yield f"network namespace of task {task_id}"
    for link in _links():
        if parse_tag(link.alias, config.node) is not None:
            yield f"interface {link.name}"
    table = ingress.table_of(config.node)
    with contextlib.suppress(Rejected):  # without libnftables there are no tables
        if Nft().has(table):
            yield f"nftables table ip {table}"
    if cgroup.root() is not None and (folder := bpf_vips.folder_of(config.node)).exists():
        programs: list[str] = []
        with contextlib.suppress(OSError):  # without bpf(2) there are no programs
            programs = cgroup.program_names(folder, bpf_vips.ALL_ATTACH_TYPES)
        yield f"control group {folder} ({len(programs)} BPF programs)"


def namespaces(config: NodeConfig) -> dict[str, Path]:
    """The files of the tasks' namespaces, by task."""
    paths = {task_id: config.tasks / task_id for task_id in config.task_ids()}
    return {task_id: path for task_id, path in paths.items() if netns.is_namespace(path)}


# ------------------------------------------------------------------------------------ removing


async def clean(config: NodeConfig) -> tuple[str, ...]:
    """Remove everything that the node's plane has left in the kernel; returns what failed."""
    loop, problems = asyncio.get_running_loop(), list[str]()
    for what, work in (("rules", _clean_rules), ("networks", clean_links)):
        try:
            problems += await loop.run_in_executor(None, work, config)
        except (OSError, Rejected, Retryable) as error:
            problems.append(f"{what}: {error}")
    return tuple(problems)


def _clean_rules(config: NodeConfig) -> tuple[str, ...]:
    problems = Ingress(config.node, None, HOST_INGRESS).clean()
    bpf_vips.remove(config.node)
    return problems


def clean_links(config: NodeConfig) -> tuple[str, ...]:
    """Remove all interfaces, namespaces and files of a node, and nothing else of the machine.

    No `Links` of the node may be open. Raises OSError; the next call removes what is left then.
    """

    def enter_and_clean() -> None:
        config.enter()
        _clean_links(config)

    netns.in_thread(enter_and_clean)
    return ()


def _clean_links(config: NodeConfig) -> None:
    own = (config.sandbox, config.tunnel)
    for path in own:
        if netns.is_namespace(path):
            netns.run_inside(path, _drop_everything)
    _drop_tagged(config.node)
    for task_id in config.task_ids():
        path = config.tasks / task_id
        if netns.is_namespace(path):
            netns.run_inside(path, lambda: _drop_tagged(config.node))
        netns.remove(path)
    for path in own:
        netns.remove(path)
    program.end(interface_name(WIREGUARD, config.node))
    for path in _held_by_processes():
        # A namespace without a file exists as long as its processes, which may end meanwhile.
        with contextlib.suppress(FileNotFoundError, ProcessLookupError, PermissionError):
            netns.run_inside(path, lambda: _drop_tagged(config.node))
    for folder in (config.tasks, config.home):
        try:
            folder.rmdir()
        except OSError as error:
            # Other programs keep files there, too.
            if error.errno not in (errno.ENOTEMPTY, errno.ENOENT):
                raise


def _drop_everything() -> None:
    """In a sandbox or a tunnel, where all is the node's, tagged or not."""
    with Netlink() as netlink:
        indexes = [link.index for link in messages.links(netlink) if link.kind in KINDS]
        netlink.ask(messages.drop_links(indexes), but_for=(errno.ENODEV,))


def _drop_tagged(node: str) -> None:
    with Netlink() as netlink:
        for link in messages.links(netlink):
            is_unfinished = link.name == interface_name(WIREGUARD, node)
            if is_unfinished or parse_tag(link.alias, node) is not None:
                # One by one: this namespace may have groups of its own.
                netlink.ask([messages.drop_link(link.index)], but_for=(errno.ENODEV,))


def _held_by_processes() -> list[Path]:
    """One file for each network namespace that some process is in, but for our own."""
    found: dict[int, Path] = {}
    for pid in os.listdir(PROC):
        if pid.isdigit():
            path = PROC / pid / "ns/net"
            with contextlib.suppress(OSError):  # it has ended
                found.setdefault(os.stat(path).st_ino, path)
    found.pop(os.stat(netns.OWN).st_ino, None)
    return list(found.values())


def _links() -> tuple[LinkRecord, ...]:
    with Netlink() as netlink:
        return messages.links(netlink)
