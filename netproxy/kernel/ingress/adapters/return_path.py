"""Puts the programs of `core.return_path` into the namespaces of tasks."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable, Mapping
from functools import partial

from skep.netproxy.kernel.bpf.adapters import classifier
from skep.netproxy.kernel.bpf.adapters.classifier import Filter
from skep.netproxy.kernel.bpf.adapters.collection import Kit, Maps
from skep.netproxy.kernel.ingress.core.return_path import (
    MAPS,
    Way,
    build,
    name,
    node_entries,
    read_nodes,
)
from skep.netproxy.kernel.ingress.core.return_routes import IngressLink, SourceRoute
from skep.netproxy.kernel.links.adapters import messages
from skep.netproxy.linux.netlink import Netlink
from skep.netproxy.linux.netns import run_inside, sysctl

KIT = Kit(MAPS, build, name, Way.IN)
_WAYS = {classifier.Way.IN: Way.IN, classifier.Way.OUT: Way.OUT}


class Doorway:
    """The programs of a node's tasks, with the maps that they share. All methods block.

    A task that has begun with them keeps them to its end, and so does one that has begun with the
    rules of `return_routes`.
    """

    def __init__(self) -> None:
        self._opened = contextlib.ExitStack()
        self._maps: Maps[Way] | None = None
        self._programs: dict[Way, int] = {}
        self._searched: set[str] = set()

    def open(self, tasks: Mapping[str, IngressLink], *, for_new: bool) -> None:
        """Find the programs that an earlier process has given to one of these tasks, or make them
        if they are `for_new` ones as well. Raises OSError."""
        if self._maps is not None:
            return
        maps = None
        for path in tasks.keys() - self._searched:
            with contextlib.suppress(FileNotFoundError):
                found = run_inside(path, partial(_found_on, tasks[path].interface))
                maps = maps or KIT.take_over(found, self._opened)
            self._searched.add(path)
        self._searched &= tasks.keys()
        if maps is None:
            if not (for_new and tasks):
                return
            maps = KIT.make(self._opened)
        for way in Way:
            self._programs[way] = maps.load(way)
            self._opened.callback(os.close, self._programs[way])
        self._maps = maps

    def close(self) -> None:
        """Close descriptors; the programs go on. Idempotent."""
        self._maps = None
        self._opened.close()

    @property
    def is_open(self) -> bool:
        """Whether there are programs for tasks."""
        return self._maps is not None

    def let_in(self, nodes: Iterable[SourceRoute]) -> None:
        """Take connections from exactly these nodes. Raises OSError."""
        if self._maps is not None:
            table, wanted = self._maps.by_name["skep_nodes"], node_entries(nodes)
            there = dict(table.items())
            table.update([each for each in wanted.items() if there.get(each[0]) != each[1]])
            table.delete(list(there.keys() - wanted.keys()))

    # ------------------------------------------------------- to be called in a task's namespace

    def is_at(self, interface: str) -> bool:
        """Whether this task has the programs. Raises OSError."""
        return self._maps is not None and bool(_found_on(interface))

    def put(self, interface: str) -> None:
        """Give this task the programs. Raises OSError."""
        assert self._maps is not None, "it is not open"
        # Answers without a socket, such as a refusal, get the mark of the packet.
        sysctl("ipv4/fwmark_reflect", 1)
        with Netlink() as netlink:
            index = messages.index_named(netlink, interface)
            there = {each.way: each for each in classifier.found(netlink, index)}
            for way, place in _WAYS.items():
                if way not in there or not self._maps.serve(there[way], place):
                    program = self._programs[place]
                    classifier.attach(netlink, index, way, program, name(place))

    def nodes(self, interface: str) -> frozenset[SourceRoute] | None:
        """The nodes that this task takes connections from; None if it has no programs. Raises
        OSError."""
        if self._maps is None or not self.is_at(interface):
            return None
        return read_nodes(self._maps.by_name["skep_nodes"].items())


def _found_on(interface: str) -> tuple[Filter, ...]:
    with Netlink() as netlink:
        index = messages.index_named(netlink, interface)
        return classifier.found(netlink, index) if index else ()
