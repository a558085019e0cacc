"""Puts the programs of `core.fastpath` on a node's interfaces.

They stay when this process ends, and keep their maps, which the next one finds by them. All
functions block, and work on the namespace that the calling thread is in.
"""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Iterable, Mapping

from skep.netproxy.kernel.bpf.adapters import classifier
from skep.netproxy.kernel.bpf.adapters.classifier import Way
from skep.netproxy.kernel.bpf.adapters.collection import Kit, Maps
from skep.netproxy.kernel.ingress.core.fastpath import (
    MAPS,
    Place,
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
KIT = Kit(MAPS, build, name, Place.TASK_IN)
_CLIENTS = {Way.IN: Place.CLIENT_IN, Way.OUT: Place.CLIENT_OUT}
_TASKS = {Way.IN: Place.TASK_IN, Way.OUT: Place.TASK_OUT}


def ensure(interface: str) -> None:
    """Have the programs on all interfaces by which clients may come, and on `interface`, the node's
    link to the ingress network. While that is missing, or connection tracking, do nothing. An
    interface that takes no programs is logged. Raises OSError."""
    with Netlink() as netlink, contextlib.ExitStack() as stack:
        wanted = _wanted(netlink, interface)
        if not any(link.name == interface for link in wanted) or not (SYSCTL / _LIBERAL).exists():
            return
        sysctl(_LIBERAL, 1)
        there = {link.index: classifier.found(netlink, link.index) for link in wanted}
        found = [each for filters in there.values() for each in filters]
        maps = KIT.take_over(found, stack) or KIT.make(stack)
        programs: dict[Place, int] = {}
        for link, places in wanted.items():
            in_place = {
                each.way for each in there[link.index] if maps.serve(each, places[each.way])
            }
            for way in places.keys() - in_place:
                place = places[way]
                if place not in programs:
                    programs[place] = maps.load(place)
                    stack.callback(os.close, programs[place])
                try:
                    classifier.attach(netlink, link.index, way, programs[place], name(place))
                except OSError as error:
                    log.warning("interface=%s shortcut=none why=%r", link.name, str(error))


def remove() -> None:
    """Remove all programs, also those of other releases. Connections go on, by the long way. Raises
    OSError."""
    with Netlink() as netlink:
        for link in messages.links(netlink):
            if classifier.found(netlink, link.index):
                classifier.detach(netlink, link.index)


def interfaces() -> tuple[str, ...]:
    """The names of those that have the programs. Raises OSError."""
    with Netlink() as netlink:
        links = messages.links(netlink)
        return tuple(link.name for link in links if classifier.found(netlink, link.index))


def traffic(interface: str, ports: Iterable[int]) -> Mapping[int, Traffic]:
    """The traffic that has taken the shortcut, of these published ports. Raises OSError."""
    with contextlib.ExitStack() as stack:
        maps = maps_at(interface, stack)
        if maps is None:
            return {}
        memory = stack.enter_context(maps.by_name["skep_passed"].memory())
        return {port: read_traffic(memory, port) for port in ports}


def maps_at(interface: str, stack: contextlib.ExitStack) -> Maps[Place] | None:
    """The maps of the programs on the node's link to the ingress network, if it has those of this
    release; `stack` closes them. Raises OSError."""
    with Netlink() as netlink:
        index = messages.index_named(netlink, interface)
        return KIT.take_over(classifier.found(netlink, index) if index else (), stack)


def _wanted(netlink: Netlink, interface: str) -> dict[LinkRecord, Mapping[Way, Place]]:
    """The programs of each interface. Those below a bridge or bond are left to it, and the gateway
    leads to this node's own tasks."""
    return {
        link: _TASKS if link.name == interface else _CLIENTS
        for link in messages.links(netlink)
        if link.is_ethernet and not link.master and link.name != HOST_GATEWAY
    }
