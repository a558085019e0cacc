"""Protobuf descriptors for the gRPC API, generated from the domain types.

Clients in other languages use protobuf. Every type that a method accepts or returns maps to a
message with the same name and fields. Field numbers follow declaration order, so new fields must be
added last. The files in proto/ describe the same messages; see `skep.api.protofiles`.
"""

from __future__ import annotations

import enum
import functools
import itertools
import re
import typing
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

import msgspec
from google.protobuf import descriptor_pool, message_factory
from google.protobuf.descriptor_pb2 import (
    DescriptorProto,
    FieldDescriptorProto,
    FileDescriptorProto,
)
from google.protobuf.message import Message

from skep.api.codec import unwrap_type
from skep.api.methods import METHODS, SERVICES, Streamed
from skep.domain.base import Pairs, Struct

PACKAGE = "skep.v1"

REMOVED: Mapping[str, tuple[int, ...]] = {
    "CheckBusyResponse": (2,),
    "ListenRecord": (3,),
    "ListStackRevisionsRequest": (3, 4),
    "ListStackRevisionsResponse": (3,),
    "NetproxyProgress": (3,),
    "RecoveryPlan": (1, 5, 6, 7),
    "ReleaseWatch": (10,),
    "Service": (25,),
    "ServiceChange": (4, 11),
    "Shipment": (9,),
    "Stack": (12, 20),
    "StackRevision": (22, 23, 28),
    "StackUpdate": (13, 15, 17, 19, 20),
    "UpdateStatus": (4,),
    "Volume": (7, 12, 13, 15, 19, 27, 28, 29),
}
"""Numbers of removed fields and enum values, by type name. They must never be reused."""

SCALARS = {int: "int64", bool: "bool", float: "double", str: "string", bytes: "bytes"}


class Label(enum.Enum):
    """Field cardinality. An unlabeled field always has a value, which may be zero."""

    NONE = ""
    OPTIONAL = "optional"
    REPEATED = "repeated"
    MAP = "map"


class Field(NamedTuple):
    """A field of a protobuf message."""

    name: str
    number: int
    is_required: bool
    """Whether a message that lacks this field is rejected."""
    label: Label
    value_type: type
    """Type of a single value."""


@functools.cache
def fields(kind: type[Struct]) -> tuple[Field, ...]:
    """Return the protobuf fields of a type."""
    numbered = zip(_numbers(kind), msgspec.structs.fields(kind), strict=False)
    return tuple(
        Field(field.name, number, field.required, *_label_and_type(field))
        for number, field in numbered
    )


def _numbers(kind: type) -> Iterator[int]:
    removed = REMOVED.get(kind.__name__, ())
    return (number for number in itertools.count(1) if number not in removed)


def _label_and_type(field: msgspec.structs.FieldInfo) -> tuple[Label, type]:
    value_type = unwrap_type(field.type)
    if value_type == Pairs:
        return Label.MAP, str
    if typing.get_origin(value_type) is tuple:
        return Label.REPEATED, unwrap_type(typing.get_args(value_type)[0])
    # If the default is not zero, an explicit zero must be distinguishable from an absent field.
    has_default = not field.required and (field.default is None or bool(field.default))
    return Label.OPTIONAL if has_default and value_type in SCALARS else Label.NONE, value_type


def enum_numbers(enum_type: type[enum.Enum]) -> dict[Any, int]:
    """Return the protobuf number of each enum member. Zero is reserved for an absent field."""
    return {member: number for number, member in zip(_numbers(enum_type), enum_type, strict=False)}


def enum_values(enum_type: type[enum.Enum]) -> dict[str, int]:
    """Return the enum's numbers keyed by protobuf name, such as "NODE_STATE_READY"."""
    prefix = re.sub(r"(?<!^)(?=[A-Z])", "_", enum_type.__name__).upper()
    numbers = {
        f"{prefix}_{member.name}": number for member, number in enum_numbers(enum_type).items()
    }
    return {f"{prefix}_UNSPECIFIED": 0} | numbers


@functools.cache
def api_types() -> tuple[type[Struct] | type[enum.Enum], ...]:
    """Return every struct and enum type that is reachable from an API method."""
    return list_reachable(kind for method in METHODS.values() for kind in method[:2])


def list_reachable(
    roots: Iterable[type[Struct]], is_skipped: Callable[[str, str], bool] = lambda *_: False
) -> tuple[type[Struct] | type[enum.Enum], ...]:
    """Return `roots` and the types that they contain. `is_skipped` gets a type and a field name."""
    types: dict[type[Struct] | type[enum.Enum], None] = {}

    def add(kind: type[Struct] | type[enum.Enum]) -> None:
        if kind not in types and kind not in SCALARS:
            types[kind] = None
            for field in fields(kind) if issubclass(kind, Struct) else ():
                if not is_skipped(kind.__name__, field.name):
                    add(field.value_type)

    for root in roots:
        add(root)
    return tuple(types)


@functools.cache
def message_type(kind: type[Struct]) -> type[Message]:
    """Return the protobuf message class for a type. Raise LookupError if the API does not use
    it.
    """
    if kind not in api_types():
        raise LookupError(
            f"{kind.__name__} has no protobuf message: no method in skep.api.methods uses it"
        )
    return message_factory.GetMessageClass(
        pool().FindMessageTypeByName(f"{PACKAGE}.{kind.__name__}")
    )


@functools.cache
def pool() -> descriptor_pool.DescriptorPool:
    """Return a descriptor pool that contains all messages and services."""
    file = FileDescriptorProto(name="skep/v1/skep.proto", package=PACKAGE, syntax="proto3")
    for kind in api_types():
        if issubclass(kind, Struct):
            _describe(kind, file.message_type.add(name=kind.__name__))
        else:
            enum_proto = file.enum_type.add(name=kind.__name__)
            for number in REMOVED.get(kind.__name__, ()):
                # Unlike a message's range, an enum's range includes its end.
                enum_proto.reserved_range.add(start=number, end=number)
            for name, number in enum_values(kind).items():
                enum_proto.value.add(name=name, number=number)
    for service, methods in SERVICES.items():
        method_protos = file.service.add(name=service).method
        for name, method in methods.items():
            method_protos.add(
                name=name,
                input_type=_full_name(method.request),
                output_type=_full_name(method.response),
                client_streaming=Streamed.REQUESTS in method.streamed,
                server_streaming=Streamed.RESPONSES in method.streamed,
            )
    descriptors = descriptor_pool.DescriptorPool()
    descriptors.AddSerializedFile(file.SerializeToString())
    return descriptors


def _describe(kind: type[Struct], message: DescriptorProto) -> None:
    for number in REMOVED.get(kind.__name__, ()):
        message.reserved_range.add(start=number, end=number + 1)
    for field in fields(kind):
        proto = message.field.add(name=field.name, number=field.number)
        is_repeated = field.label in (Label.REPEATED, Label.MAP)
        proto.label = proto.LABEL_REPEATED if is_repeated else proto.LABEL_OPTIONAL
        if field.label is Label.MAP:
            entry = message.nested_type.add(name=f"{field.name.title().replace('_', '')}Entry")
            entry.options.map_entry = True
            for number, name in enumerate(("key", "value"), 1):
                entry.field.add(
                    name=name, number=number, type=proto.TYPE_STRING, label=proto.LABEL_OPTIONAL
                )
            proto.type, proto.type_name = proto.TYPE_MESSAGE, f"{_full_name(kind)}.{entry.name}"
        elif field.value_type in SCALARS:
            proto.type = FieldDescriptorProto.Type.Value(
                f"TYPE_{SCALARS[field.value_type].upper()}"
            )
        else:
            proto.type = (
                proto.TYPE_MESSAGE if issubclass(field.value_type, Struct) else proto.TYPE_ENUM
            )
            proto.type_name = _full_name(field.value_type)
        if field.label is Label.OPTIONAL:
            proto.proto3_optional, proto.oneof_index = True, len(message.oneof_decl)
            message.oneof_decl.add(name=f"_{field.name}")


def _full_name(kind: type) -> str:
    return f".{PACKAGE}.{kind.__name__}"
