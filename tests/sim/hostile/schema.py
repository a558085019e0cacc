"""Sets the fields of valid requests one at a time, including those that no client sets.

A request that is random throughout fails validation at its first field. One that differs from a
valid request in a single field reaches the code that interprets that field.
"""

from __future__ import annotations

import functools
import typing
from collections.abc import Iterable, Iterator
from random import Random
from typing import Any, NamedTuple, TypeVar

from skep.api import codec
from skep.domain.base import Struct, replace
from skep.domain.confidential import list_fields
from tests.sim.hostile.messages import MessageSource

S = TypeVar("S", bound=Struct)

# Enough to draw a value other than the current one, even for a boolean.
_DRAWS = 8


class Field(NamedTuple):
    """A field of a message type."""

    owner: type[Struct]
    name: str
    annotation: Any


Path = tuple[Field, ...]


@functools.cache
def list_paths(kind: type[Struct]) -> tuple[Path, ...]:
    """Return the path to every field of a message type and of the types that it contains."""
    paths: list[Path] = []
    for info in list_fields(kind):
        field = Field(kind, info.name, info.type)
        paths.append((field,))
        if (nested := _find_struct(info.type)) is not None:
            paths += [(field, *path) for path in list_paths(nested)]
    return tuple(paths)


def list_all_fields(kinds: Iterable[type[Struct]]) -> set[str]:
    """Return the fields that messages of these types can contain, as `Type.field`."""
    return {_describe(path[-1]) for kind in kinds for path in list_paths(kind)}


def iter_set_fields(message: Struct) -> Iterator[str]:
    """Yield the fields of a message that do not have their default value, as `Type.field`."""
    for info in list_fields(type(message)):
        value = getattr(message, info.name)
        if value != info.default:
            yield f"{type(message).__name__}.{info.name}"
            for item in value if isinstance(value, tuple) else (value,):
                if isinstance(item, Struct):
                    yield from iter_set_fields(item)


class Mutator:
    """Changes one field of a message. It prefers the fields that are not in `sent`."""

    def __init__(self, rng: Random, messages: MessageSource) -> None:
        self._rng = rng
        self._messages = messages
        self.sent: set[str] = set()
        """The fields that have been set in a request, as `Type.field`."""

    def has_unsent_fields(self, kind: type[Struct]) -> bool:
        """Return whether a message of this type can have a field that is not in `sent`."""
        return not _list_names(kind) <= self.sent

    def mutate(self, message: S) -> S:
        """Return the message with another value in one field, at any depth."""
        paths = list_paths(type(message))
        if self.has_unsent_fields(type(message)):
            paths = tuple(path for path in paths if _describe(path[-1]) not in self.sent)
        return self._set(message, self._rng.choice(paths)) if paths else message

    def list_variants(self, message: S) -> list[S]:
        """Return the message, and for each field at any depth, a copy with another value in it."""
        return [message, *(self._set(message, path) for path in list_paths(type(message)))]

    def _set(self, message: S, path: Path) -> S:
        field, current = path[0], getattr(message, path[0].name)
        if len(path) == 1:
            values = (
                self._messages.draw_value(field.annotation, field.name) for _ in range(_DRAWS)
            )
            value = next((value for value in values if value != current), current)
        elif isinstance(current, tuple):
            items = list(current) or [self._messages.draw_minimal(path[1].owner)]
            index = self._rng.randrange(len(items))
            items[index] = self._set(items[index], path[1:])
            value = tuple(items)
        else:
            value = self._set(current or self._messages.draw_minimal(path[1].owner), path[1:])
        return replace(message, **{field.name: value})


@functools.cache
def _list_names(kind: type[Struct]) -> frozenset[str]:
    return frozenset(list_all_fields((kind,)))


def _describe(field: Field) -> str:
    return f"{field.owner.__name__}.{field.name}"


def _find_struct(annotation: Any) -> type[Struct] | None:
    kind = codec.unwrap_type(annotation)
    if typing.get_origin(kind) is tuple:
        return _find_struct(typing.get_args(kind)[0])
    return kind if issubclass(kind, Struct) else None
