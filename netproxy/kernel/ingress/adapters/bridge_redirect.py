"""Puts the programs of `core.bridge_redirect` on the ports of the ingress network's bridge."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping

from skep.netproxy.kernel.bpf.adapters import bpf, classifier
from skep.netproxy.kernel.bpf.adapters.classifier import Way
from skep.netproxy.kernel.bpf.adapters.collection import Kit
from skep.netproxy.kernel.ingress.core.bridge_redirect import MAPS, Port, build, name
from skep.netproxy.kernel.links.adapters import messages
from skep.netproxy.kernel.links.core.names import INGRESS
from skep.netproxy.kernel.links.core.observed import LinkRecord
from skep.netproxy.linux.netlink import Netlink

KIT = Kit(MAPS, build, name, Port.IN)


def ensure() -> None:
    """Have the programs on all ports of the bridge that the node's own link is on. To be called in
    the sandbox. Raises OSError."""
    with Netlink() as netlink, contextlib.ExitStack() as stack:
        ports = _ports(netlink)
        if not ports:
            return
        there = {link.index: classifier.found(netlink, link.index) for link in ports}
        found = [each for filters in there.values() for each in filters]
        maps = KIT.take_over(found, stack) or KIT.make(stack)
        programs: dict[Port, int] = {}
        for link in ports:
            out = Port.OUT_BY_VXLAN if link.kind == "vxlan" else Port.OUT_BY_LINK
            for way, port in ((Way.IN, Port.IN), (Way.OUT, out)):
                if any(each.way is way and maps.serve(each, port) for each in there[link.index]):
                    continue
                if port not in programs:
                    programs[port] = maps.load(port)
                    stack.callback(os.close, programs[port])
                classifier.attach(netlink, link.index, way, programs[port], name(port))


def maps(netlink: Netlink, stack: contextlib.ExitStack) -> Mapping[str, bpf.Map] | None:
    """The maps of the programs, which `stack` closes; None without programs. Raises OSError."""
    found = (each for link in _ports(netlink) for each in classifier.found(netlink, link.index))
    there = KIT.take_over(found, stack)
    return None if there is None else there.by_name


def _ports(netlink: Netlink) -> tuple[LinkRecord, ...]:
    """Those of the bridge that the node's own link is on."""
    links = messages.links(netlink)
    bridge = next((link.master for link in links if link.name.startswith(INGRESS)), 0)
    return tuple(link for link in links if bridge and link.master == bridge)
