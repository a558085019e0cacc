"""Attaches the `core.bridge_redirect` programs to the ports of the ingress bridge."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping

from skep.netproxy.kernel.bpf.adapters import bpf, classifier
from skep.netproxy.kernel.bpf.adapters.classifier import Direction
from skep.netproxy.kernel.bpf.adapters.collection import Collection
from skep.netproxy.kernel.ingress.core.bridge_redirect import MAPS, Port, build, name
from skep.netproxy.kernel.links.adapters import messages
from skep.netproxy.kernel.links.core.names import INGRESS
from skep.netproxy.kernel.links.core.observed import LinkRecord
from skep.netproxy.linux.netlink import Netlink

COLLECTION = Collection(MAPS, build, name, Port.IN)


def ensure() -> None:
    """Attach the programs to every port of the ingress bridge.

    Must be called in the sandbox namespace. Raises OSError.
    """
    with Netlink() as netlink, contextlib.ExitStack() as stack:
        ports = _ports(netlink)
        if not ports:
            return
        filters_by_index = {
            link.index: classifier.list_filters(netlink, link.index) for link in ports
        }
        attached = [tc_filter for filters in filters_by_index.values() for tc_filter in filters]
        maps = COLLECTION.adopt_maps(attached, stack) or COLLECTION.create_maps(stack)
        programs: dict[Port, int] = {}
        for link in ports:
            out = Port.OUT_BY_VXLAN if link.kind == "vxlan" else Port.OUT_BY_LINK
            for direction, port in ((Direction.IN, Port.IN), (Direction.OUT, out)):
                if any(
                    tc_filter.direction is direction and maps.is_current(tc_filter, port)
                    for tc_filter in filters_by_index[link.index]
                ):
                    continue
                if port not in programs:
                    programs[port] = maps.load(port)
                    stack.callback(os.close, programs[port])
                classifier.attach(netlink, link.index, direction, programs[port], name(port))


def maps(netlink: Netlink, stack: contextlib.ExitStack) -> Mapping[str, bpf.Map] | None:
    """Open the maps of the attached programs, or return None if no programs are attached.

    The maps are registered with `stack` for closing. Raises OSError.
    """
    filters = (
        tc_filter
        for link in _ports(netlink)
        for tc_filter in classifier.list_filters(netlink, link.index)
    )
    adopted = COLLECTION.adopt_maps(filters, stack)
    return None if adopted is None else adopted.by_name


def _ports(netlink: Netlink) -> tuple[LinkRecord, ...]:
    """Return the ports of the ingress network's bridge."""
    links = messages.links(netlink)
    bridge = next((link.master for link in links if link.name.startswith(INGRESS)), 0)
    return tuple(link for link in links if bridge and link.master == bridge)
