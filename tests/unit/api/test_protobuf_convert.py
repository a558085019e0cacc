"""Tests for protobuf round trips of every type, and for errors that name the invalid field."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from skep.api import descriptors, protobuf_convert
from skep.domain import base
from skep.domain.base import Struct
from skep.domain.messages.backups import BackupJobFailure, BackupResult, RetainedFiles
from skep.domain.messages.control import CreateServiceRequest, GetRequest
from skep.domain.messages.joining import JoinToken
from skep.domain.messages.session import AssignmentSet
from skep.domain.rows.backups import BackupDestination, BackupSettings
from skep.domain.rows.domains import IngressDomain
from skep.domain.rows.git import GitStatus, PendingDeploy, StackKeys
from skep.domain.rows.image_checks import (
    ImageCheck,
    ManifestFetch,
    NotifiedImage,
    RegistryBackoff,
    RegistryUsage,
)
from skep.domain.rows.images import CachedImage, KnownImage, StackImages
from skep.domain.rows.ledger import Location
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import (
    IdempotencyRecord,
    Registry,
    Secret,
    Service,
    Task,
    TaskUser,
    UnlockKey,
)
from skep.domain.rows.pool import StorageReport
from skep.domain.rows.releases import Release, SpecChange
from skep.domain.spec.service import Port, RunSpec, ServiceSpec, TaskSpec
from skep.domain.spec.stopping import StopPolicy
from skep.domain.tasktext import reveal_task_text
from skep.errors import Rejected
from tests.support.domain import all_structs, any_of, minimal_instance

# Rows that never leave the database, and types that are sent as text.
UNSENT = {IdempotencyRecord, JoinToken, UnlockKey, Secret, Registry, StorageReport, TaskUser}
UNSENT |= {BackupDestination, BackupJobFailure, BackupResult, BackupSettings, RetainedFiles}
UNSENT |= {CachedImage, ImageCheck, ManifestFetch, NotifiedImage, RegistryBackoff, RegistryUsage}
UNSENT |= {IngressDomain, KnownImage, StackImages, StopPolicy}
UNSENT |= {GitStatus, Location, PendingDeploy, Release, SpecChange, StackKeys}
SENT = [kind for kind in all_structs() if kind not in UNSENT]

# Use fewer examples than elsewhere: most types are also generated as fields of other types.
deep = settings(max_examples=settings().max_examples // 10)


def _normalize(value: Any) -> Any:
    """Replace absent repeated fields with empty ones, because protobuf cannot distinguish them."""
    if isinstance(value, Service) and value.ports is None:
        value = base.replace(value, ports=())
    if isinstance(value, tuple):
        return tuple(_normalize(item) for item in value)
    if not isinstance(value, Struct):
        return value
    return base.replace(
        value, **{name: _normalize(getattr(value, name)) for name in value.__struct_fields__}
    )


@pytest.mark.slow
@pytest.mark.parametrize("kind", SENT, ids=lambda kind: kind.__name__)
@deep
@given(data=st.data())
def test_every_type_round_trips_through_protobuf(kind: type[Struct], data: st.DataObject) -> None:
    value = reveal_task_text(data.draw(any_of(kind)))
    assert protobuf_convert.decode(kind, protobuf_convert.encode(value)) == _normalize(value)


def test_every_api_type_has_a_message() -> None:
    assert {kind for kind in descriptors.api_types() if issubclass(kind, Struct)} == set(SENT)


@pytest.mark.slow
@pytest.mark.parametrize("kind", SENT, ids=lambda kind: kind.__name__)
def test_absent_fields_get_domain_defaults(kind: type[Struct]) -> None:
    message = protobuf_convert.to_wire(minimal_instance(kind))
    for field in msgspec.structs.fields(kind):
        if not field.required:
            message.ClearField(field.name)
    assert protobuf_convert.from_wire(kind, message) == _normalize(minimal_instance(kind))


SPEC = ServiceSpec(name="web", task=TaskSpec(run=RunSpec(command=("web",))))


@pytest.mark.parametrize(
    ("path", "field"),
    [
        (("spec",), "spec"),
        (("spec", "task"), "spec.task"),
        (("spec", "task", "run"), "spec.task.run"),
    ],
)
def test_missing_required_field_is_rejected_with_field_path(
    path: tuple[str, ...], field: str
) -> None:
    message: Any = protobuf_convert.to_wire(CreateServiceRequest(request_id="r", spec=SPEC))
    parent = message
    for name in path[:-1]:
        parent = getattr(parent, name)
    parent.ClearField(path[-1])
    with pytest.raises(Rejected) as caught:
        protobuf_convert.decode(CreateServiceRequest, message.SerializeToString())
    assert caught.value.field == field
    assert str(caught.value) == f"{field}: required field is missing"


def test_unknown_or_missing_enum_is_rejected_with_field_path() -> None:
    message: Any = protobuf_convert.to_wire(CreateServiceRequest(request_id="r", spec=SPEC))
    message.spec.ports.add().target = 80
    message.spec.ports.add().protocol = 99
    with pytest.raises(Rejected) as caught:
        protobuf_convert.decode(CreateServiceRequest, message.SerializeToString())
    assert caught.value.field == "spec.ports[1].protocol"
    assert str(caught.value) == "spec.ports[1].protocol: unknown Protocol value 99"
    # A node's role is required, whereas a port's protocol has a default.
    node: Any = descriptors.message_type(Node)()
    node.id, node.description.hostname = "n1", "n1"
    with pytest.raises(Rejected, match="role: required field is missing"):
        protobuf_convert.from_wire(Node, node)


@deep
@given(data=st.binary(max_size=200))
@pytest.mark.parametrize(
    "kind", [CreateServiceRequest, AssignmentSet, Task, GetRequest], ids=lambda kind: kind.__name__
)
def test_random_bytes_are_decoded_or_rejected(kind: type[Struct], data: bytes) -> None:
    try:
        value = protobuf_convert.decode(kind, data)
    except Rejected:
        return
    assert isinstance(value, kind)


@pytest.mark.parametrize("text", ["\ud800", "a\udcff"])
def test_unencodable_text_is_rejected_with_field_path(text: str) -> None:
    spec = base.replace(SPEC, task=TaskSpec(run=RunSpec(working_dir=text)))
    with pytest.raises(Rejected) as caught:
        protobuf_convert.encode(CreateServiceRequest(request_id="r", spec=spec))
    assert caught.value.field == "spec.task.run.working_dir"


def test_unencodable_value_in_list_is_rejected_with_field_path() -> None:
    spec = base.replace(SPEC, ports=(Port(target=1), Port(target=2**64)))
    with pytest.raises(Rejected, match=r"spec\.ports\[1\]\.target: Value out of range") as caught:
        protobuf_convert.encode(CreateServiceRequest(request_id="r", spec=spec))
    assert caught.value.field == "spec.ports[1].target"


def test_out_of_range_number_is_rejected_with_field_path() -> None:
    spec = base.replace(SPEC, replicas=2**63)
    with pytest.raises(Rejected) as caught:
        protobuf_convert.encode(CreateServiceRequest(request_id="r", spec=spec))
    assert caught.value.field == "spec.replicas"
