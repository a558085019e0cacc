"""Collections of BPF programs that share maps and can be adopted after a restart."""

from __future__ import annotations

import contextlib
import enum
import os
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Generic, TypeVar

from skep.netproxy.kernel.bpf.adapters import bpf
from skep.netproxy.kernel.bpf.adapters.classifier import Filter
from skep.netproxy.kernel.bpf.core import MapSpec

P = TypeVar("P", bound=enum.Enum)


@dataclass(frozen=True)
class Collection(Generic[P]):
    """The specification of a set of programs and their shared maps."""

    specs: Mapping[str, MapSpec]
    """Map specifications by name."""
    build: Callable[[P, Mapping[str, int]], bytes]
    """Assembles the program for an attach point, given the file descriptors of the maps."""
    name: Callable[[P], str]
    """Returns the name of the program for an attach point."""
    complete: P
    """The attach point of the program that references every map."""

    def probe(self) -> None:
        """Load and unload every program. Raises OSError if the kernel rejects one."""
        with contextlib.ExitStack() as stack:
            maps = self.create_maps(stack)
            for point in type(self.complete):
                os.close(maps.load(point))

    def create_maps(self, stack: contextlib.ExitStack) -> Maps[P]:
        """Create the maps and register them with `stack` for closing. Raises OSError."""
        maps = {}
        for map_name, spec in self.specs.items():
            maps[map_name] = bpf.Map.create(map_name, spec)
            stack.callback(maps[map_name].close)
        return Maps(self, maps)

    def adopt_maps(self, filters: Iterable[Filter], stack: contextlib.ExitStack) -> Maps[P] | None:
        """Open the maps of an already attached program, or return None if there is none.

        Only the program from this Skep version that references every map is considered. The maps
        are registered with `stack` for closing. Raises OSError on failure.
        """
        name = self.name(self.complete)
        for tc_filter in filters:
            if tc_filter.name == name:
                map_ids = _map_ids(tc_filter)
                maps = dict(map(bpf.map_by_id, map_ids))
                for bpf_map in maps.values():
                    stack.callback(bpf_map.close)
                return Maps(self, maps, frozenset(map_ids))
        return None


@dataclass(frozen=True)
class Maps(Generic[P]):
    """The open maps of a collection, by name. `ids` holds their kernel IDs if they were adopted."""

    collection: Collection[P]
    by_name: Mapping[str, bpf.Map]
    ids: frozenset[int] = frozenset()

    def load(self, point: P) -> int:
        """Load the program for an attach point and return its file descriptor. Raises OSError."""
        code = self.collection.build(
            point, {map_name: bpf_map.fd for map_name, bpf_map in self.by_name.items()}
        )
        return bpf.load_program(self.collection.name(point), code, bpf.PACKETS)

    def is_current(self, tc_filter: Filter, point: P) -> bool:
        """Return whether a filter runs the expected program with these maps. Raises OSError."""
        is_same = tc_filter.name == self.collection.name(point)
        return is_same and self.ids.issuperset(_map_ids(tc_filter))


def _map_ids(tc_filter: Filter) -> tuple[int, ...]:
    fd = bpf.program_by_id(tc_filter.program_id)
    try:
        return bpf.program_info(fd).map_ids
    finally:
        os.close(fd)
