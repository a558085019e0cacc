"""Attaches the `core.fastpath` programs to a node's interfaces.

The programs and their maps outlive this process, and the next process finds the maps through the
programs. All functions block and operate on the calling thread's network namespace.
"""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Iterable, Mapping

from skep.netproxy.kernel.bpf.adapters import classifier
from skep.netproxy.kernel.bpf.adapters.classifier import Direction
from skep.netproxy.kernel.bpf.adapters.collection import Collection, Maps
from skep.netproxy.kernel.ingress.core.fastpath import (
    MAPS,
    AttachPoint,
    Traffic,
    build,
    name,
    read_traffic,
)
from skep.netproxy.kernel.links.adapters import messages
from skep.netproxy.kernel.links.core.names import HOST_GATEWAY
from skep.netproxy.kernel.links.core.observed import LinkRecord
from skep.netproxy.linux.netlink import Netlink
from skep.netproxy.linux.netns import SYSCTL, sysctl

log = logging.getLogger(__name__)

_LIBERAL = "netfilter/nf_conntrack_tcp_be_liberal"
COLLECTION = Collection(MAPS, build, name, AttachPoint.TASK_IN)
_CLIENTS = {Direction.IN: AttachPoint.CLIENT_IN, Direction.OUT: AttachPoint.CLIENT_OUT}
_TASKS = {Direction.IN: AttachPoint.TASK_IN, Direction.OUT: AttachPoint.TASK_OUT}


def ensure(interface: str) -> None:
    """Attach the programs to every client-facing interface and to the node's ingress `interface`.

    Does nothing until that interface exists and connection tracking is available. Interfaces that
    reject the programs are logged and skipped. Raises OSError.
    """
    with Netlink() as netlink, contextlib.ExitStack() as stack:
        desired = _desired_programs(netlink, interface)
        if not any(link.name == interface for link in desired) or not (SYSCTL / _LIBERAL).exists():
            return
        sysctl(_LIBERAL, 1)
        filters_by_index = {
            link.index: classifier.list_filters(netlink, link.index) for link in desired
        }
        attached = [tc_filter for filters in filters_by_index.values() for tc_filter in filters]
        maps = COLLECTION.adopt_maps(attached, stack) or COLLECTION.create_maps(stack)
        programs: dict[AttachPoint, int] = {}
        for link, points in desired.items():
            in_place = {
                tc_filter.direction
                for tc_filter in filters_by_index[link.index]
                if maps.is_current(tc_filter, points[tc_filter.direction])
            }
            for direction in points.keys() - in_place:
                point = points[direction]
                if point not in programs:
                    programs[point] = maps.load(point)
                    stack.callback(os.close, programs[point])
                try:
                    classifier.attach(netlink, link.index, direction, programs[point], name(point))
                except OSError as error:
                    log.warning("interface=%s shortcut=none why=%r", link.name, str(error))


def remove() -> None:
    """Detach the fast path programs of any Skep version. Raises OSError on failure.

    Open connections continue on the slow path.
    """
    with Netlink() as netlink:
        for link in messages.links(netlink):
            if classifier.list_filters(netlink, link.index):
                classifier.detach(netlink, link.index)


def interfaces() -> tuple[str, ...]:
    """Return the names of the interfaces that have the programs attached. Raises OSError."""
    with Netlink() as netlink:
        links = messages.links(netlink)
        return tuple(link.name for link in links if classifier.list_filters(netlink, link.index))


def traffic(interface: str, ports: Iterable[int]) -> Mapping[int, Traffic]:
    """Return the fast path traffic counters for the given published ports. Raises OSError."""
    with contextlib.ExitStack() as stack:
        maps = maps_at(interface, stack)
        if maps is None:
            return {}
        memory = stack.enter_context(maps.by_name["skep_passed"].memory())
        return {port: read_traffic(memory, port) for port in ports}


def maps_at(interface: str, stack: contextlib.ExitStack) -> Maps[AttachPoint] | None:
    """Open the maps of the programs on the node's ingress interface.

    Returns None unless the programs are from this release. The maps are registered with `stack` for
    closing. Raises OSError.
    """
    with Netlink() as netlink:
        index = messages.index_named(netlink, interface)
        return COLLECTION.adopt_maps(
            classifier.list_filters(netlink, index) if index else (), stack
        )


def _desired_programs(
    netlink: Netlink, interface: str
) -> dict[LinkRecord, Mapping[Direction, AttachPoint]]:
    """Return the programs to attach to each interface.

    Members of a bridge or bond are covered by their master. The gateway interface is skipped
    because it connects only to local tasks.
    """
    return {
        link: _TASKS if link.name == interface else _CLIENTS
        for link in messages.links(netlink)
        if link.is_ethernet and not link.master and link.name != HOST_GATEWAY
    }
