"""What every domain object shares: immutability, and a codec for disks.

Objects hold no dict and no list, so that they are really immutable and hashable. Sets of named
strings are `Pairs`: tuples of (key, value), sorted by key, each key once.
"""

from __future__ import annotations

import threading  # noqa: TID251 - a lock, and no thread
import types
import typing
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, NewType, TypeVar

import msgspec

Pairs = tuple[tuple[str, str], ...]

ClusterId = NewType("ClusterId", str)
NodeId = NewType("NodeId", str)
ServiceId = NewType("ServiceId", str)
TaskId = NewType("TaskId", str)
StackId = NewType("StackId", str)
NetworkId = NewType("NetworkId", str)
SessionId = NewType("SessionId", str)
ConfigId = NewType("ConfigId", str)
SecretId = NewType("SecretId", str)
VolumeId = NewType("VolumeId", str)
RegistryId = NewType("RegistryId", str)

SECOND_NS = 1_000_000_000
MAX_TIME_NS = 2**63 - 1
"""The latest time: the largest int64."""

_LEARNING = threading.Lock()

S = TypeVar("S", bound="Struct")
T = TypeVar("T", bound=type)


class Struct(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """Base of all domain objects. Subclasses say `frozen=True, kw_only=True`: mypy
    and msgspec do not inherit them.

    What can't be changed can't be part of a cycle, so the garbage collector needn't look at any of
    them: with 50,000 in a manager's store it would stop everything for a tenth of a second.
    """

    def __init_subclass__(cls, **options: Any) -> None:
        """Have msgspec put the type's `Pairs` in order in each new object, decoded ones included:
        clients may send anything, and a key that is there twice would have one value for those who
        look it up and another for those who make a dict."""
        super().__init_subclass__(**options)
        names = tuple(name for name, of in cls.__annotations__.items() if of == "Pairs")
        if names:

            def put_in_order(self: Struct) -> None:
                for name in names:
                    if len(found := getattr(self, name)) > 1:
                        msgspec.structs.force_setattr(self, name, pairs(found))

            cls.__post_init__ = put_in_order  # type: ignore[attr-defined]


_WIRE_NAMES: dict[type, str] = {}


def wire_name(name: str) -> Callable[[T], T]:
    """Class decorator that sets the name of a message or enum in the gRPC API.

    Use it to rename a class without changing the API. The equivalent for a field is
    `msgspec.field(name=...)`, and for a member of a tagged union it is `tag=...`.
    """

    def register(kind: T) -> T:
        _WIRE_NAMES[kind] = name
        return kind

    return register


def get_wire_name(kind: type) -> str:
    """Return the name that other programs use for a class. Subclasses do not inherit it."""
    return _WIRE_NAMES.get(kind, kind.__name__)


def get_wire_fields(struct: msgspec.Struct | type[msgspec.Struct]) -> Iterable[tuple[str, str]]:
    """Return the attribute name and the encoded name of each field of a struct."""
    return zip(struct.__struct_fields__, struct.__struct_encode_fields__, strict=True)


def pairs(items: Mapping[str, str] | Iterable[tuple[str, str]]) -> Pairs:
    """Canonical pairs: sorted by key, a later value of one key winning."""
    return tuple(sorted(dict(items).items()))


def lookup(of: Pairs, key: str) -> str | None:
    """The value of `key`, or None."""
    return next((value for name, value in of if name == key), None)


if TYPE_CHECKING:

    def replace(of: S, **changes: Any) -> S:
        """A copy with some fields changed."""

else:
    # Called for each change of a task, where a function around it would take as long again.
    replace = msgspec.structs.replace


def shielded(of: Struct, *secret: str) -> str:
    """The `repr` of an object with some fields hidden."""
    shown = (
        f"{name}={'...' if name in secret else repr(getattr(of, name))}"
        for name in of.__struct_fields__
    )
    return f"{type(of).__name__}({', '.join(shown)})"


def encode(of: Struct) -> bytes:
    """One object as msgpack, as a map by field name, so that fields can be added later."""
    return msgspec.msgpack.encode(of)


def decoder(kind: type[S]) -> Callable[[bytes], S]:
    """What finds the object in some data; it raises msgspec.DecodeError (also for a wrong shape),
    and RecursionError."""
    # msgspec learns a type when it first meets it, and two threads in which it does so at a time
    # crash the process.
    with _LEARNING:
        return msgspec.msgpack.Decoder(kind).decode


def bare(of: Any) -> Any:
    """The type without NewType names and without "| None"."""
    while hasattr(of, "__supertype__"):
        of = of.__supertype__
    if typing.get_origin(of) in (typing.Union, types.UnionType):
        inner = [arg for arg in typing.get_args(of) if arg is not type(None)]
        assert len(inner) == 1, of
        return bare(inner[0])
    return of
