"""Tests that a class or field that is renamed in Python keeps its wire name."""

from __future__ import annotations

import enum
from collections.abc import Iterator

import msgspec
import pytest

from skep.api import budgets, codec, descriptors, protobuf_convert, protofiles
from skep.domain.base import Struct, get_wire_name, wire_name
from skep.errors import Rejected
from skep.listing.objects import to_json_value


@wire_name("OldColor")
class Color(enum.Enum):
    RED = "red"


@wire_name("OldMessage")
class Message(Struct, frozen=True, kw_only=True):
    text: str = msgspec.field(name="old_text")
    count: int = msgspec.field(default=0, name="old_count")
    color: Color = msgspec.field(default=Color.RED, name="old_color")


MESSAGE = Message(text="abc", count=2)


@pytest.fixture
def patched_api_types(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Replace the API's types with the types in this module."""
    monkeypatch.setattr(descriptors, "api_types", lambda: (Message, Color))
    monkeypatch.setattr(descriptors, "SERVICES", {})
    monkeypatch.setattr(descriptors, "pool", descriptors.pool.__wrapped__)
    yield
    descriptors.message_type.cache_clear()
    protobuf_convert._field_converters.cache_clear()


def test_wire_name_is_not_inherited() -> None:
    class Child(Message, frozen=True):
        pass

    assert (get_wire_name(Message), get_wire_name(Child)) == ("OldMessage", "Child")


@pytest.mark.usefixtures("patched_api_types")
def test_protobuf_uses_wire_names() -> None:
    message = protobuf_convert.to_wire(MESSAGE)
    assert message.DESCRIPTOR.full_name == "skep.v1.OldMessage"
    assert [field.name for field, _ in message.ListFields()] == [
        "old_text",
        "old_count",
        "old_color",
    ]
    assert protobuf_convert.decode(Message, message.SerializeToString()) == MESSAGE


def test_proto_files_use_wire_names() -> None:
    definition = protofiles._render_type(Message)
    assert "message OldMessage {\n  string old_text = 1;" in definition
    assert "OldColor old_color = 3;" in definition
    assert "OLD_COLOR_RED = 1;" in protofiles._render_type(Color)


def test_msgpack_and_json_use_wire_names() -> None:
    assert msgspec.msgpack.decode(codec.encode(MESSAGE)) == {"old_text": "abc", "old_count": 2}
    assert to_json_value(MESSAGE) == {"old_text": "abc", "old_count": 2, "old_color": "red"}


def test_errors_use_wire_names() -> None:
    with pytest.raises(Rejected) as decoding:
        codec.decode(Message, msgspec.msgpack.encode({"old_text": "", "old_count": "x"}))
    with pytest.raises(Rejected) as encoding:
        codec.encode(Message(text="", count=1 << 64))
    assert decoding.value.field == encoding.value.field == "old_count"


def test_budgets_use_wire_names(monkeypatch: pytest.MonkeyPatch) -> None:
    limits = {"OldMessage": {"old_text": budgets.Budget(length=1)}}
    monkeypatch.setattr(budgets, "FIELD_BUDGETS", limits)
    assert budgets._compile_struct(Message)(MESSAGE, budgets._Usage()).text == "a"
