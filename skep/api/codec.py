"""Between bytes and domain objects: `encode` and `decode`, for every type that travels.

Skep's programs send each other msgpack: a map by the names of the fields, without those that have
their defaults. A newer release only adds fields with defaults, which an older one ignores. Clients
in other languages may send protobuf; `skep.rpc.protobuf_codec` converts it where it comes in.
"""

from __future__ import annotations

import contextlib
import re
import typing
from collections.abc import Callable, Iterable, Iterator
from typing import Any, TypeVar

import msgspec

from skep.api.budgets import get_message_budget, limit_decoder
from skep.domain.base import Struct, decoder, get_wire_fields, get_wire_name
from skep.domain.base import bare as bare
from skep.errors import Rejected

S = TypeVar("S", bound=Struct)

_decoders: dict[type, Callable[[bytes], Any]] = {}
_UNREADABLE = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)
# Finding the invalid field decodes each item separately, without the budgets of collections.
_EXPLAINED_BYTES = 16 * 1024
_ERROR_LIMIT = 300
# Protobuf, databases and other languages have signed integers of 64 bits. msgpack's are larger by a
# bit: this finds one behind a field's name.
_LIMIT = 1 << 63
_may_be_too_large = re.compile(rb"\xcf[\x80-\xff](?<=[a-z]..)", re.DOTALL).search


def encode(of: Struct) -> bytes:
    """The object as it travels. Raises Rejected for what no message can carry, naming the field."""
    try:
        return msgspec.msgpack.encode(of)
    except (OverflowError, UnicodeEncodeError):
        _check(of)
        raise


def decode(kind: type[S], data: bytes) -> S:
    """The object in `data`, which may come from anyone. A worker's message is cut to its
    `skep.api.budgets`. Raises Rejected, naming the field."""
    read = _decoders.get(kind)
    if read is None:
        read = _decoders[kind] = limit_decoder(kind, decoder(kind))
    try:
        found: S = read(data)
    except _UNREADABLE as error:
        if len(data) > _EXPLAINED_BYTES and get_message_budget(kind) is not None:
            raise Rejected(f"not a {get_wire_name(kind)}: {str(error)[:_ERROR_LIMIT]}") from None
        refusal = _refusal(kind, data, error)
        raise (
            refusal if refusal.field else Rejected(f"not a {get_wire_name(kind)}: {refusal}")
        ) from None
    if _may_be_too_large(data) and _has_large_integer(found):
        _check(found)
    return found


def inside(name: str, error: Rejected) -> Rejected:
    """The same error as seen from the object round the one that it was found in."""
    if not error.field:
        return Rejected(f"{name}: {error}", field=name)
    dot = "" if error.field.startswith("[") else "."
    return Rejected(f"{name}{dot}{error}", field=f"{name}{dot}{error.field}")


def _has_large_integer(message: Struct) -> bool:
    """Whether `_check` would reject a decoded message. This is much faster than `_check`, which
    matters because any sender can make `_may_be_too_large` match."""
    pending: list[tuple[Any, ...]] = [(message,)]
    while pending:
        for value in pending.pop():
            kind = type(value)
            if kind is tuple:
                if value and type(value[0]) is not float:
                    pending.append(value)
            elif kind is int:
                if value >= _LIMIT:
                    return True
            elif kind is not str and isinstance(value, Struct):
                pending.append(msgspec.structs.astuple(value))
    return False


def _check(of: Any) -> None:
    """Raises Rejected for the first value that no message can carry."""
    parts: Iterable[tuple[str, Any]] = ()
    match of:
        case int() if not -_LIMIT <= of < _LIMIT:
            raise Rejected(f"{of} has more than 64 bits")
        case str():
            try:
                of.encode()
            except UnicodeEncodeError as error:
                # Half a character, as a shell's undecodable argument becomes.
                raise Rejected(str(error)) from None
        case Struct():
            parts = ((name, getattr(of, attribute)) for attribute, name in get_wire_fields(of))
        # Any float can be carried, and the history has many thousands in one message.
        case tuple() if not (of and type(of[0]) is float):
            parts = ((f"[{place}]", each) for place, each in enumerate(of))
    for name, part in parts:
        try:
            _check(part)
        except Rejected as error:
            raise inside(name, error) from None


def _refusal(of: Any, data: bytes | msgspec.Raw, error: Exception) -> Rejected:
    """Why `data` is no `of`, by the innermost part that is wrong. `error` is msgspec's."""
    for name, kind, part in _parts(of, data):
        if part is None:
            return Rejected(f"{name}: required, but absent", field=name)
        try:
            msgspec.msgpack.decode(part, type=kind)
        except _UNREADABLE as inner:
            return inside(name, _refusal(kind, part, inner))
    return Rejected(str(error).partition(" - at ")[0])


def _parts(of: Any, data: bytes | msgspec.Raw) -> Iterator[tuple[str, Any, msgspec.Raw | None]]:
    """The name, type and content of each part. None stands for a required one that is absent."""
    of = bare(of)
    with contextlib.suppress(*_UNREADABLE):
        if typing.get_origin(of) is tuple:
            for place, part in enumerate(msgspec.msgpack.decode(data, type=list[msgspec.Raw])):
                yield f"[{place}]", typing.get_args(of)[0], part
        elif issubclass(of, Struct):
            found = msgspec.msgpack.decode(data, type=dict[str, msgspec.Raw])
            for field in msgspec.structs.fields(of):
                if field.required or field.encode_name in found:
                    yield field.encode_name, field.type, found.get(field.encode_name)
