"""The protobuf messages of the gRPC API, made from the domain types.

Clients in other languages use protobuf. Each type that a method takes or returns has a message of
its name, with its fields. A field's number is its place in the type, so new fields come last. The
files in proto/ describe the same messages; see `skep.api.protofiles`.
"""

from __future__ import annotations

import enum
import functools
import itertools
import re
import typing
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import msgspec
from google.protobuf import descriptor_pool, message_factory
from google.protobuf.descriptor_pb2 import (
    DescriptorProto,
    FieldDescriptorProto,
    FileDescriptorProto,
)
from google.protobuf.message import Message

from skep.api.codec import bare
from skep.api.methods import METHODS, SERVICES, Streamed
from skep.domain.base import Pairs, Struct, get_wire_name

PACKAGE = "skep.v1"

REMOVED: Mapping[str, tuple[int, ...]] = {
    "DeployStackResponse": (9, 10),
    "JoinResponse": (5,),
    "LogPage": (2, 4),
    "NodeDescription": (3,),
    "NodeEntry": (2, 6),
    "RunSpec": (16,),
    "ServiceView": (5,),
    "StackSpec": (4, 5),
}
"""The numbers that a message or an enum no longer has. They are never used again."""

SCALARS = {int: "int64", bool: "bool", float: "double", str: "string", bytes: "bytes"}


class Label(enum.Enum):
    """How many values a field has. One without a label always has a value, which may be zero."""

    NONE = ""
    OPTIONAL = "optional"
    REPEATED = "repeated"
    MAP = "map"


class Field(NamedTuple):
    """A field of a message. `of` is the type of a single value. Messages without a field that
    `is_required` are refused. `name` is its name in protobuf, and `attribute` in Python."""

    name: str
    number: int
    is_required: bool
    label: Label
    of: type
    attribute: str


@functools.cache
def fields(kind: type[Struct]) -> tuple[Field, ...]:
    """The fields of a type's message."""
    numbered = zip(_numbers(kind), msgspec.structs.fields(kind), strict=False)
    return tuple(
        Field(field.encode_name, number, field.required, *_kind(field), field.name)
        for number, field in numbered
    )


def _numbers(kind: type) -> Iterator[int]:
    removed = REMOVED.get(get_wire_name(kind), ())
    return (number for number in itertools.count(1) if number not in removed)


def _kind(field: msgspec.structs.FieldInfo) -> tuple[Label, type]:
    of = bare(field.type)
    if of == Pairs:
        return Label.MAP, str
    if typing.get_origin(of) is tuple:
        return Label.REPEATED, bare(typing.get_args(of)[0])
    # Where zero isn't the default, it has to be distinguished from an absent field.
    has_default = not field.required and (field.default is None or bool(field.default))
    return Label.OPTIONAL if has_default and of in SCALARS else Label.NONE, of


def enum_numbers(of: type[enum.Enum]) -> dict[Any, int]:
    """The number of each member. 0 is that of an absent field."""
    return {member: number for number, member in zip(_numbers(of), of, strict=False)}


def enum_values(of: type[enum.Enum]) -> dict[str, int]:
    """The number of each value by its name in protobuf, such as "NODE_STATE_READY"."""
    prefix = re.sub(r"(?<!^)(?=[A-Z])", "_", get_wire_name(of)).upper()
    numbers = {f"{prefix}_{member.name}": number for member, number in enum_numbers(of).items()}
    return {f"{prefix}_UNSPECIFIED": 0} | numbers


@functools.cache
def described() -> tuple[type[Struct] | type[enum.Enum], ...]:
    """The types with a message or an enum: those of all methods, and those of their fields."""
    found: dict[type[Struct] | type[enum.Enum], None] = {}

    def add(kind: type[Struct] | type[enum.Enum]) -> None:
        if kind not in found and kind not in SCALARS:
            found[kind] = None
            for field in fields(kind) if issubclass(kind, Struct) else ():
                add(field.of)

    for method in METHODS.values():
        add(method.request)
        add(method.answer)
    return tuple(found)


@functools.cache
def message_type(kind: type[Struct]) -> type[Message]:
    """The class of a type's protobuf messages. Raises LookupError for a type without one."""
    if kind not in described():
        raise LookupError(
            f"{get_wire_name(kind)} has no message: no method in skep.api.methods uses it"
        )
    return message_factory.GetMessageClass(
        pool().FindMessageTypeByName(f"{PACKAGE}.{get_wire_name(kind)}")
    )


@functools.cache
def pool() -> descriptor_pool.DescriptorPool:
    """The descriptors of all messages and services."""
    file = FileDescriptorProto(name="skep/v1/skep.proto", package=PACKAGE, syntax="proto3")
    for kind in described():
        if issubclass(kind, Struct):
            _describe(kind, file.message_type.add(name=get_wire_name(kind)))
        else:
            values = file.enum_type.add(name=get_wire_name(kind)).value
            for name, number in enum_values(kind).items():
                values.add(name=name, number=number)
    for service, methods in SERVICES.items():
        made = file.service.add(name=service).method
        for name, method in methods.items():
            made.add(
                name=name,
                input_type=_full_name(method.request),
                output_type=_full_name(method.answer),
                client_streaming=Streamed.REQUESTS in method.streamed,
                server_streaming=Streamed.ANSWERS in method.streamed,
            )
    found = descriptor_pool.DescriptorPool()
    found.AddSerializedFile(file.SerializeToString())
    return found


def _describe(kind: type[Struct], message: DescriptorProto) -> None:
    for number in REMOVED.get(get_wire_name(kind), ()):
        message.reserved_range.add(start=number, end=number + 1)
    for field in fields(kind):
        made = message.field.add(name=field.name, number=field.number)
        is_repeated = field.label in (Label.REPEATED, Label.MAP)
        made.label = made.LABEL_REPEATED if is_repeated else made.LABEL_OPTIONAL
        if field.label is Label.MAP:
            entry = message.nested_type.add(name=f"{field.name.title().replace('_', '')}Entry")
            entry.options.map_entry = True
            for number, name in enumerate(("key", "value"), 1):
                entry.field.add(
                    name=name, number=number, type=made.TYPE_STRING, label=made.LABEL_OPTIONAL
                )
            made.type, made.type_name = made.TYPE_MESSAGE, f"{_full_name(kind)}.{entry.name}"
        elif field.of in SCALARS:
            made.type = FieldDescriptorProto.Type.Value(f"TYPE_{SCALARS[field.of].upper()}")
        else:
            made.type = made.TYPE_MESSAGE if issubclass(field.of, Struct) else made.TYPE_ENUM
            made.type_name = _full_name(field.of)
        if field.label is Label.OPTIONAL:
            made.proto3_optional, made.oneof_index = True, len(message.oneof_decl)
            message.oneof_decl.add(name=f"_{field.name}")


def _full_name(kind: type) -> str:
    return f".{PACKAGE}.{get_wire_name(kind)}"
