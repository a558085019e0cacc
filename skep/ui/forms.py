"""The fields of web UI forms. `static/forms.js` renders them."""

from __future__ import annotations

import enum
import types
import typing
from collections.abc import Iterable
from typing import Literal

import msgspec

from skep.domain.base import Struct
from skep.domain.rows.users import UserRole

Kind = Literal["text", "password", "multiline", "number", "checkbox", "select"]
Option = str | tuple[str, str]
"""A choice of a select field: its value, or its value and its label."""

_KINDS: dict[object, Kind] = {str: "text", int: "number", float: "number", bool: "checkbox"}


class Field(Struct, frozen=True, kw_only=True):
    """One input of a form. A checkbox is sent as a boolean, and all others as strings."""

    name: str
    label: str
    kind: Kind = "text"
    help: str = ""
    placeholder: str = ""
    value: object = None
    """The initial value."""
    is_required: bool = False
    options: tuple[Option, ...] = ()
    shown_if: tuple[str, tuple[object, ...]] | None = None
    """Another field's name, and the values of it for which this field is shown and sent."""
    role: UserRole = UserRole.VIEWER
    """The lowest role that sees the field. The manager must reject its use by lower roles."""


def list_options(members: Iterable[enum.Enum]) -> tuple[Option, ...]:
    """Return the options for the members of an enum."""
    return tuple(str(member.value) for member in members)


def derive_field(request: type[Struct], name: str, label: str, help: str = "") -> Field:
    """Return the input for a field of an API struct, with its type, options and default."""
    info = next(info for info in msgspec.structs.fields(request) if info.name == name)
    hint = info.type
    while typing.get_origin(hint) in (typing.Annotated, typing.Union, types.UnionType):
        hint = typing.get_args(hint)[0]
    hint = getattr(hint, "__supertype__", hint)
    is_enum = isinstance(hint, enum.EnumMeta)
    return Field(
        name=name,
        label=label,
        kind="select" if is_enum else _KINDS[hint],
        help=help,
        value=None if info.default is msgspec.NODEFAULT else msgspec.to_builtins(info.default),
        is_required=info.required and hint is not bool,
        options=list_options(hint) if is_enum else (),
    )
