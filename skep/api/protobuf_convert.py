"""Conversion between protobuf messages and domain objects, for clients in other languages.

Converters are built once per type from its annotations.
"""

from __future__ import annotations

import enum
import functools
import typing
from collections.abc import Callable
from typing import Any, TypeVar

from google.protobuf.message import DecodeError, Message

from skep.api.codec import prefix_field_path
from skep.api.descriptors import Label, enum_numbers, fields, message_type
from skep.domain.base import Pairs, Struct
from skep.errors import Rejected

S = TypeVar("S", bound=Struct)


def encode(struct: Struct) -> bytes:
    """Encode an object as protobuf. Raise Rejected, naming the field, if a value is out of
    range.
    """
    return to_wire(struct).SerializeToString()


def decode(kind: type[S], data: bytes) -> S:
    """Decode protobuf data. Raise Rejected, naming the field where possible, if it is invalid."""
    message = message_type(kind)()
    try:
        message.ParseFromString(data)
    except DecodeError as error:
        raise Rejected(f"invalid {kind.__name__}: {error}") from None
    return from_wire(kind, message)


def to_wire(struct: Struct) -> Message:
    """Convert an object to a protobuf message."""
    message = message_type(type(struct))()
    _fill(struct, message)
    return message


def from_wire(kind: type[S], message: Message) -> S:
    """Convert a protobuf message to an object. Raise Rejected, naming the field, if it is
    invalid.
    """
    values = {}
    for name, is_required, has_presence, read, _ in _field_converters(kind):
        if has_presence and not message.HasField(name):
            if is_required:
                raise _missing_field_error(name)
            continue
        value = getattr(message, name)
        if read is not None:
            try:
                value = read(value)
            except Rejected as error:
                raise prefix_field_path(name, error) from None
            if value is _ABSENT:
                if is_required:
                    raise _missing_field_error(name)
                continue
        values[name] = value
    return kind(**values)


def _missing_field_error(name: str) -> Rejected:
    return Rejected(f"{name}: required field is missing", field=name)


class _Absent(enum.Enum):
    ABSENT = "absent"


_ABSENT = _Absent.ABSENT


_Read = Callable[[Any], Any]
_Write = Callable[[Any, Message, str], None]


class _FieldConverter(typing.NamedTuple):
    """The converters for one field. `read` and `write` are None for scalars, which need no
    conversion.
    """

    name: str
    is_required: bool
    has_presence: bool
    read: _Read | None
    write: _Write | None


def _fill(struct: Struct, message: Message) -> None:
    for name, _, has_presence, _, write in _field_converters(type(struct)):
        value = getattr(struct, name)
        # A field without presence already defaults to its zero value.
        if value is None or not (value or has_presence):
            continue
        try:
            if write is None:
                setattr(message, name, value)
            else:
                write(value, message, name)
        except Rejected as error:
            raise prefix_field_path(name, error) from None
        except ValueError as error:
            # A lone surrogate from an undecodable argument, or an integer beyond 64 bits.
            raise Rejected(f"{name}: {error}", field=name) from None


@functools.cache
def _field_converters(kind: type[Struct]) -> tuple[_FieldConverter, ...]:
    descriptor = message_type(kind).DESCRIPTOR
    return tuple(
        _FieldConverter(
            field.name,
            field.is_required,
            bool(descriptor.fields_by_name[field.name].has_presence),
            *_converter(field.label, field.value_type),
        )
        for field in fields(kind)
    )


def _converter(label: Label, value_type: Any) -> tuple[_Read | None, _Write | None]:
    if label is Label.MAP:
        return _read_pairs, _write_pairs
    if label is Label.REPEATED:
        return _repeated(value_type)
    if issubclass(value_type, enum.Enum):
        numbers, read_enum = enum_numbers(value_type), _enum_reader(value_type)
        return (
            lambda value: read_enum(value) if value else _ABSENT,
            lambda value, message, name: setattr(message, name, numbers[value]),
        )
    if issubclass(value_type, Struct):
        return functools.partial(from_wire, value_type), _write_message
    return None, None


def _enum_reader(kind: type[enum.Enum]) -> _Read:
    members: dict[int, enum.Enum] = {number: item for item, number in enum_numbers(kind).items()}

    def read(value: int) -> enum.Enum:
        if value not in members:
            raise Rejected(f"unknown {kind.__name__} value {value}")
        return members[value]

    return read


def _read_pairs(value: Any) -> Pairs:
    return tuple(sorted(value.items()))


def _write_pairs(value: Pairs, message: Message, name: str) -> None:
    getattr(message, name).update(value)


def _write_message(value: Struct, message: Message, name: str) -> None:
    part = getattr(message, name)
    part.SetInParent()
    _fill(value, part)


def _repeated(item_type: Any) -> tuple[_Read, _Write]:
    if isinstance(item_type, type) and issubclass(item_type, Struct):
        kind: type[Struct] = item_type

        def read(values: Any) -> tuple[Any, ...]:
            items = []
            for value in values:
                try:
                    items.append(from_wire(kind, value))
                except Rejected as error:
                    raise prefix_field_path(f"[{len(items)}]", error) from None
            return tuple(items)

        def write(values: tuple[Struct, ...], message: Message, name: str) -> None:
            container = getattr(message, name)
            for index, value in enumerate(values):
                try:
                    _fill(value, container.add())
                except Rejected as error:
                    raise prefix_field_path(f"[{index}]", error) from None

        return read, write
    if isinstance(item_type, type) and issubclass(item_type, enum.Enum):
        numbers, read_enum = enum_numbers(item_type), _enum_reader(item_type)
        return (
            lambda values: tuple(map(read_enum, values)),
            lambda values, message, name: getattr(message, name).extend(map(numbers.get, values)),
        )
    assert item_type in (str, int, float), item_type
    return tuple, lambda values, message, name: getattr(message, name).extend(values)
