"""Attaches the `core.return_path` programs in task namespaces."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable, Mapping
from functools import partial

from skep.netproxy.kernel.bpf.adapters import classifier
from skep.netproxy.kernel.bpf.adapters.classifier import Filter
from skep.netproxy.kernel.bpf.adapters.collection import Collection, Maps
from skep.netproxy.kernel.ingress.core.return_path import (
    MAPS,
    Direction,
    build,
    name,
    node_entries,
    read_nodes,
)
from skep.netproxy.kernel.ingress.core.return_routes import IngressLink, SourceRoute
from skep.netproxy.kernel.links.adapters import messages
from skep.netproxy.linux.netlink import Netlink
from skep.netproxy.linux.netns import run_inside, sysctl

COLLECTION = Collection(MAPS, build, name, Direction.IN)
_DIRECTIONS = {classifier.Direction.IN: Direction.IN, classifier.Direction.OUT: Direction.OUT}


class ReturnPathPrograms:
    """The BPF return path programs of a node's tasks, and their shared maps. All methods block.

    A task uses either these programs or the `return_routes` rules for its entire lifetime.
    """

    def __init__(self) -> None:
        self._opened = contextlib.ExitStack()
        self._maps: Maps[Direction] | None = None
        self._programs: dict[Direction, int] = {}
        self._searched: set[str] = set()

    def open(self, tasks: Mapping[str, IngressLink], *, create: bool) -> None:
        """Load the programs, reusing any maps left by a previous process.

        If none of the tasks has existing maps and `create` is set, new maps are created. Raises
        OSError on failure.
        """
        if self._maps is not None:
            return
        maps = None
        for path in tasks.keys() - self._searched:
            with contextlib.suppress(FileNotFoundError):
                filters = run_inside(path, partial(_filters_on, tasks[path].interface))
                maps = maps or COLLECTION.adopt_maps(filters, self._opened)
            self._searched.add(path)
        self._searched &= tasks.keys()
        if maps is None:
            if not (create and tasks):
                return
            maps = COLLECTION.create_maps(self._opened)
        for direction in Direction:
            self._programs[direction] = maps.load(direction)
            self._opened.callback(os.close, self._programs[direction])
        self._maps = maps

    def close(self) -> None:
        """Close file descriptors. Attached programs keep running. Idempotent."""
        self._maps = None
        self._opened.close()

    @property
    def is_open(self) -> bool:
        """Whether the programs are loaded."""
        return self._maps is not None

    def set_nodes(self, nodes: Iterable[SourceRoute]) -> None:
        """Set the ingress nodes that may connect to tasks. Raises OSError on failure."""
        if self._maps is not None:
            table, desired = self._maps.by_name["skep_nodes"], node_entries(nodes)
            current = dict(table.items())
            table.update([entry for entry in desired.items() if current.get(entry[0]) != entry[1]])
            table.delete(list(current.keys() - desired.keys()))

    # ----------------------------------------------------- must be called in a task's namespace

    def is_attached(self, interface: str) -> bool:
        """Return whether the programs are attached to the task's interface. Raises OSError."""
        return self._maps is not None and bool(_filters_on(interface))

    def attach(self, interface: str) -> None:
        """Attach the programs to the task's interface. Raises OSError."""
        assert self._maps is not None, "the programs are not loaded"
        # Replies that have no socket, such as resets, inherit the mark of the incoming packet.
        sysctl("ipv4/fwmark_reflect", 1)
        with Netlink() as netlink:
            index = messages.index_named(netlink, interface)
            attached = {
                tc_filter.direction: tc_filter
                for tc_filter in classifier.list_filters(netlink, index)
            }
            for tc_direction, direction in _DIRECTIONS.items():
                if tc_direction not in attached or not self._maps.is_current(
                    attached[tc_direction], direction
                ):
                    program = self._programs[direction]
                    classifier.attach(netlink, index, tc_direction, program, name(direction))

    def nodes(self, interface: str) -> frozenset[SourceRoute] | None:
        """Return the ingress nodes that may connect to the task. Raises OSError on failure.

        Returns None if the programs are not attached.
        """
        if self._maps is None or not self.is_attached(interface):
            return None
        return read_nodes(self._maps.by_name["skep_nodes"].items())


def _filters_on(interface: str) -> tuple[Filter, ...]:
    with Netlink() as netlink:
        index = messages.index_named(netlink, interface)
        return classifier.list_filters(netlink, index) if index else ()
