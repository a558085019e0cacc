"""Plants a recognizable value in every confidential field that the schema declares."""

from __future__ import annotations

import typing
from collections.abc import Iterator
from typing import Any, TypeVar

from skep.domain.base import Pairs, Struct, pairs, replace, unwrap_type
from skep.domain.confidential import Conceal, find_fields, get_marker, list_fields, list_structs
from tests.support.domain import minimal_instance

S = TypeVar("S", bound=Struct)


def list_confidential_paths(kind: type[Struct]) -> Iterator[tuple[str, ...]]:
    """Yield the field names that lead from a type to each of its confidential fields."""
    for field in list_fields(kind):
        if get_marker(field.type):
            yield (field.name,)
        elif field.name in find_fields(kind, get_marker):
            (inner,) = list_structs(field.type)
            yield from ((field.name, *path) for path in list_confidential_paths(inner))


def plant(value: S, path: tuple[str, ...], canary: str) -> S:
    """Put a canary into one confidential field, creating the objects on its path if necessary."""
    name, *rest = path
    annotation = next(field.type for field in list_fields(type(value)) if field.name == name)
    current: Any = getattr(value, name)
    if marker := get_marker(annotation):
        return replace(value, **{name: _make_value(annotation, marker, current, canary)})
    (inner,) = list_structs(annotation)
    if typing.get_origin(annotation) is tuple:
        items = current or (minimal_instance(inner),)
        return replace(value, **{name: tuple(plant(item, tuple(rest), canary) for item in items)})
    return replace(value, **{name: plant(current or minimal_instance(inner), tuple(rest), canary)})


def plant_everywhere(value: S, canary: str) -> S:
    """Put a canary into all confidential fields that an object can have."""
    for path in list_confidential_paths(type(value)):
        value = plant(value, path, canary)
    return value


def _make_value(annotation: Any, marker: Conceal, current: Any, canary: str) -> Any:
    kind = unwrap_type(annotation)
    if kind == Pairs:
        return pairs((*current, (f"{marker.keys[0]}before", canary)))
    if kind in (str, bytes):
        return canary if kind is str else canary.encode()
    return ("CMD", canary) if marker.keywords else (canary,)
