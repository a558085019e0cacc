"""Programs that share maps, and are found again with them by the next process."""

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
class Kit(Generic[P]):
    """How the programs of some places are written and named. That of `complete` uses all maps."""

    specs: Mapping[str, MapSpec]
    build: Callable[[P, Mapping[str, int]], bytes]
    name: Callable[[P], str]
    complete: P

    def try_out(self) -> None:
        """Load all programs, and drop them. Raises OSError if the kernel doesn't take one."""
        with contextlib.ExitStack() as stack:
            maps = self.make(stack)
            for place in type(self.complete):
                os.close(maps.load(place))

    def make(self, stack: contextlib.ExitStack) -> Maps[P]:
        """New maps, which `stack` closes. Raises OSError."""
        made = {}
        for title, spec in self.specs.items():
            made[title] = bpf.Map.create(title, spec)
            stack.callback(made[title].close)
        return Maps(self, made)

    def take_over(self, filters: Iterable[Filter], stack: contextlib.ExitStack) -> Maps[P] | None:
        """The maps of the first of these programs that is complete and of this release; `stack`
        closes them. Raises OSError."""
        name = self.name(self.complete)
        for each in filters:
            if each.name == name:
                numbers = _map_numbers(each)
                found = dict(map(bpf.map_by_id, numbers))
                for one in found.values():
                    stack.callback(one.close)
                return Maps(self, found, frozenset(numbers))
        return None


@dataclass(frozen=True)
class Maps(Generic[P]):
    """The maps of a kit by name, and the kernel's numbers of those that were there."""

    kit: Kit[P]
    by_name: Mapping[str, bpf.Map]
    numbers: frozenset[int] = frozenset()

    def load(self, place: P) -> int:
        """A descriptor of the program for this place. Raises OSError."""
        code = self.kit.build(place, {title: one.fd for title, one in self.by_name.items()})
        return bpf.load_program(self.kit.name(place), code, bpf.PACKETS)

    def serve(self, present: Filter, place: P) -> bool:
        """Whether this program is the one for the place, and uses these maps. Raises OSError."""
        is_same = present.name == self.kit.name(place)
        return is_same and self.numbers.issuperset(_map_numbers(present))


def _map_numbers(present: Filter) -> tuple[int, ...]:
    fd = bpf.program_by_id(present.program_id)
    try:
        return bpf.program_info(fd).map_ids
    finally:
        os.close(fd)
