"""Tests for msgpack round trips of every type, and for errors that name the invalid field."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from skep.api import codec
from skep.domain import base
from skep.domain.base import Pairs, Struct
from skep.domain.messages.control import CreateServiceRequest, GetRequest
from skep.domain.messages.session import AssignmentSet
from skep.domain.rows.objects import Task
from skep.domain.spec.service import Port, RunSpec, ServiceSpec, TaskSpec
from skep.errors import Rejected
from tests.support.domain import all_structs, any_of, minimal_instance

# Use fewer examples than elsewhere: most types are also generated as fields of other types.
deep = settings(max_examples=settings().max_examples // 10)

SPEC = ServiceSpec(name="web", task=TaskSpec(run=RunSpec(command=("web",))))


@pytest.mark.slow
@pytest.mark.parametrize("kind", all_structs(), ids=lambda kind: kind.__name__)
@deep
@given(data=st.data())
def test_every_type_round_trips_through_storage_and_wire(
    kind: type[Struct], data: st.DataObject
) -> None:
    value = data.draw(any_of(kind))
    assert base.decoder(kind)(base.encode(value)) == value
    assert codec.decode(kind, codec.encode(value)) == value


def encode_request(**spec: Any) -> bytes:
    """Encode a raw request with the given spec fields, as a third-party client could."""
    fields = {"name": "web", "task": {"run": {}}} | spec
    present = {name: value for name, value in fields.items() if value is not None}
    return msgspec.msgpack.encode({"request_id": "r", "spec": present})


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"\x81\xaarequest_id\xa1r", "spec: required field is missing"),
        (encode_request(task=None), "spec.task: required field is missing"),
        (encode_request(task={}), "spec.task.run: required field is missing"),
        (encode_request(replicas="3"), "spec.replicas: Expected `int`, got `str`"),
        (
            encode_request(ports=[{"target": 1}, {"target": 2, "protocol": "x"}]),
            "spec.ports[1].protocol: Invalid enum value 'x'",
        ),
        (
            encode_request(labels=[["a", "b", "c"]]),
            "spec.labels[0]: Expected `array` of length 2, got 3",
        ),
        (
            encode_request(replicas=1 << 63),
            f"spec.replicas: {1 << 63} does not fit in a signed 64-bit integer",
        ),
        (
            encode_request(ports=[{"target": 1}, {"target": (1 << 64) - 1}]),
            f"spec.ports[1].target: {(1 << 64) - 1} does not fit in a signed 64-bit integer",
        ),
        (
            encode_request(task={"run": {"user": "???"}}).replace(b"???", b"\xed\xa0\x80"),
            "spec.task.run.user: Invalid UTF-8 encoded string",
        ),
    ],
)
def test_invalid_message_is_rejected_with_field_path(data: bytes, message: str) -> None:
    with pytest.raises(Rejected) as caught:
        codec.decode(CreateServiceRequest, data)
    assert str(caught.value) == message
    assert caught.value.field == message.partition(":")[0]


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\xc1",
        b"\x91" * 100_000 + b"\xc0",
        b"\x81\xa3new" + b"\x91" * 1_000_000 + b"\xc0",
        b"\x81\xa4more\xdd\xff\xff\xff\xff",
    ],
    ids=["empty", "malformed", "deep", "deep in an unknown field", "an endless list"],
)
def test_malformed_data_is_rejected(data: bytes) -> None:
    with pytest.raises(Rejected, match="invalid GetRequest: "):
        codec.decode(GetRequest, data)


def test_last_value_of_duplicate_key_wins() -> None:
    data = encode_request(labels=[["b", "1"], ["a", "2"], ["b", "3"]])
    labels = codec.decode(CreateServiceRequest, data).spec.labels
    assert labels == (("a", "2"), ("b", "3"))


@pytest.mark.slow
@pytest.mark.parametrize("kind", all_structs(), ids=lambda kind: kind.__name__)
def test_pairs_are_sorted_in_every_type(kind: type[Struct]) -> None:
    names = [
        field.name
        for field in msgspec.structs.fields(kind)
        if base.unwrap_type(field.type) == Pairs
    ]
    unsorted = {name: (("b", "1"), ("a", "2"), ("b", "3")) for name in names}
    value = base.replace(minimal_instance(kind), **unsorted)
    assert {getattr(value, name) for name in names} <= {(("a", "2"), ("b", "3"))}


@deep
@given(data=st.binary(max_size=200))
@pytest.mark.parametrize(
    "kind", [CreateServiceRequest, AssignmentSet, Task, GetRequest], ids=lambda kind: kind.__name__
)
def test_random_bytes_are_decoded_or_rejected(kind: type[Struct], data: bytes) -> None:
    try:
        value = codec.decode(kind, data)
    except Rejected:
        return
    assert isinstance(value, kind)


@deep
@given(data=st.data())
def test_corrupt_message_is_decoded_or_rejected(data: st.DataObject) -> None:
    encoded = bytearray(codec.encode(data.draw(any_of(AssignmentSet))))
    encoded[data.draw(st.integers(0, len(encoded) - 1))] ^= data.draw(st.integers(1, 255))
    try:
        codec.decode(AssignmentSet, bytes(encoded[: data.draw(st.integers(0, len(encoded)))]))
    except Rejected:
        return


@pytest.mark.parametrize(
    ("spec", "field"),
    [
        (base.replace(SPEC, task=TaskSpec(run=RunSpec(user="a\udcff"))), "spec.task.run.user"),
        (base.replace(SPEC, replicas=1 << 64), "spec.replicas"),
        (base.replace(SPEC, ports=(Port(target=1), Port(target=-1 << 64))), "spec.ports[1].target"),
    ],
)
def test_unencodable_value_is_rejected_with_field_path(spec: ServiceSpec, field: str) -> None:
    with pytest.raises(Rejected) as caught:
        codec.encode(CreateServiceRequest(request_id="r", spec=spec))
    assert caught.value.field == field
