"""Every stored or transmitted name is the same as its Python name."""

from __future__ import annotations

import enum
import re
from collections import Counter
from typing import Any

import msgspec
import pytest

from skep.api import descriptors
from skep.domain.base import Struct
from skep.domain.spec.order import Condition
from skep.manager.database.store.core.tables import TABLES
from tests.support.external_names import list_modules, list_subclasses

# These modules decode documents that Docker or a registry defines, or command-line flags.
FOREIGN_FORMATS = (
    "skep.worker.engine.docker.",
    "skep.rpc.registry",
    "skep.netproxy.adapters.options",
)


@pytest.fixture(scope="module")
def structs() -> set[Any]:
    list_modules()
    return {
        kind
        for kind in list_subclasses(msgspec.Struct)
        if issubclass(kind, Struct) or not kind.__module__.startswith(FOREIGN_FORMATS)
    }


def to_snake_case(name: str) -> str:
    return re.sub(r"(?<!^)(?=[A-Z])", "_", name).lower()


def test_fields_are_encoded_by_name(structs: set[Any]) -> None:
    assert [
        kind for kind in structs if kind.__struct_encode_fields__ != kind.__struct_fields__
    ] == []


def test_tags_are_class_names(structs: set[Any]) -> None:
    tags = {kind.__name__: kind.__struct_config__.tag for kind in structs}
    # The classes of the web UI's documents have the suffix "Model".
    assert {
        name: tag
        for name, tag in tags.items()
        if tag not in (None, name, to_snake_case(name.removesuffix("Model")))
    } == {}


def test_tables_are_named_after_their_rows() -> None:
    assert list(TABLES) == [to_snake_case(row.__name__) for row in TABLES.values()]


def test_enum_values_are_member_names() -> None:
    # The values of a dependency's condition are defined by the Compose specification.
    enums = [kind for kind in descriptors.api_types() if issubclass(kind, enum.Enum)]
    assert [
        member
        for kind in enums
        for member in kind
        if kind is not Condition
        and isinstance(member.value, str)
        and re.sub("[- ]", "_", member.value).upper() != member.name
    ] == []


def test_api_types_have_distinct_names() -> None:
    counts = Counter(kind.__name__ for kind in descriptors.api_types())
    assert [name for name, count in counts.items() if count > 1] == []
