"""Tests for the .proto files, which must stay compatible with clients in other languages."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet

from skep.api import descriptors, protofiles
from skep.api.internal import INTERNAL, is_internal
from skep.api.methods import METHODS, SERVICES

BEFORE = """
message Row {
  reserved 2;
  string id = 1;
  optional int64 size = 3;
  repeated Node nodes = 4;
  map<string, string> labels = 5;
}

enum Colour {
  COLOUR_UNSPECIFIED = 0;
  COLOUR_RED = 1;
}

service Rows {
  rpc GetRow(Asked) returns (stream Row);
}
"""


@pytest.mark.slow
def test_proto_files_are_up_to_date() -> None:
    files = {path.name: path.read_text() for path in protofiles.PROTO_DIR.iterdir()}
    assert files == protofiles.render_files(), "run `make api`"


@pytest.mark.slow
@pytest.mark.process
def test_protoc_output_matches_server_descriptors(tmp_path: Path) -> None:
    root, output_path = protofiles.PROTO_DIR.parents[1], tmp_path / "set"
    protoc = (
        sys.executable,
        "-m",
        "grpc_tools.protoc",
        f"-I{root}",
        f"--descriptor_set_out={output_path}",
    )
    subprocess.run((*protoc, *protofiles.PROTO_DIR.iterdir()), check=True, timeout=60.0)
    server_descriptor = descriptors.pool().FindFileByName("skep/v1/skep.proto").serialized_pb
    assert _index_definitions(
        FileDescriptorSet.FromString(output_path.read_bytes()).file
    ) == _index_definitions([FileDescriptorProto.FromString(server_descriptor)])


@pytest.mark.slow
def test_numbers_of_removed_fields_and_values_are_reserved(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = tmp_path / "skep/v1"
    directory.mkdir(parents=True)
    monkeypatch.setattr(protofiles, "PROTO_DIR", directory)
    monkeypatch.setitem(descriptors.REMOVED, "NodeRole", (1,))
    # The numbers of fields are cached, so this one is beyond them.
    monkeypatch.setitem(descriptors.REMOVED, "GetRequest", (99,))
    monkeypatch.setattr(descriptors, "pool", descriptors.pool.__wrapped__)
    protofiles.main()
    assert "enum NodeRole {\n  reserved 1;" in (directory / "objects.proto").read_text()
    assert "message GetRequest {\n  reserved 99;" in (directory / "control.proto").read_text()
    test_protoc_output_matches_server_descriptors(tmp_path)


def _index_definitions(files: Iterable[FileDescriptorProto]) -> dict[str, Any]:
    definitions: dict[str, Any] = {}
    for file in files:
        for message in file.message_type:
            for field in message.field:
                field.ClearField("json_name")
            for entry in message.nested_type:
                for field in entry.field:
                    field.ClearField("json_name")
        for kind in (file.message_type, file.enum_type, file.service):
            definitions.update({definition.name: definition for definition in kind})
    return definitions


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("labels = 5;", "labels = 5;\n  string name = 6;"),
        ("RED = 1;", "RED = 1;\n  COLOUR_BLUE = 2;"),
        ("repeated Node", "repeated Machine"),
        ("optional int64", "int64"),
        ("id = 1;", "id = 1;  // Internal."),
        ("  rpc GetRow(Asked) returns (stream Row);\n", ""),
        ("COLOUR_RED = 1;", "reserved 1;"),
        ("2;\n  string id = 1;", "1, 2;"),
        (BEFORE[BEFORE.index("enum") : BEFORE.index("service")], ""),
    ],
    ids=[
        "new field",
        "new value",
        "renamed type",
        "changed default",
        "internal field",
        "removed method",
        "removed value",
        "removed field",
        "unused type",
    ],
)
def test_compatible_changes_are_allowed(old: str, new: str) -> None:
    assert protofiles.find_breaking_changes(BEFORE, BEFORE.replace(old, new)) == []


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        (
            "optional int64 size = 3",
            "string name = 3",
            "Row: number 3 would change from int64 size",
        ),
        (
            "  map<string, string> labels = 5;\n",
            "",
            "Row: number 5 would change from map<string, string> labels",
        ),
        (
            "  reserved 2;\n",
            "  string new = 2;\n",
            "Row: number 2 would change from a removed field",
        ),
        ("int64 size", "string size", "Row: number 3 would change from int64 size"),
        ("repeated Node", "Node", "Row: number 4 would change from repeated Node nodes"),
        ("COLOUR_RED", "COLOUR_BLUE", "Colour: number 1 would change from COLOUR_RED"),
    ],
)
def test_breaking_changes_are_detected(old: str, new: str, message: str) -> None:
    (change,) = protofiles.find_breaking_changes(BEFORE, BEFORE.replace(old, new))
    assert change.startswith(message)


def test_renamed_type_keeps_field_numbers() -> None:
    renamed = BEFORE.replace("message Row", "message Line").replace("stream Row", "stream Line")
    assert protofiles.find_breaking_changes(BEFORE, renamed) == []
    (change,) = protofiles.find_breaking_changes(BEFORE, renamed.replace("string id", "string key"))
    assert change == "Row: number 1 would change from string id to string key"


def test_removed_field_numbers_refer_to_existing_types() -> None:
    assert set(descriptors.REMOVED) <= {kind.__name__ for kind in descriptors.api_types()}


@pytest.mark.slow
def test_generator_does_not_write_breaking_changes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(protofiles, "PROTO_DIR", tmp_path)
    protofiles.main()
    file = tmp_path / "objects.proto"
    assert file.read_text() == protofiles.render_files()[file.name]
    older = file.read_text().replace("string id = 1", "string key = 1", 1)
    file.write_text(older)
    with pytest.raises(SystemExit, match="Add new fields at the end of their type"):
        protofiles.main()
    assert file.read_text() == older


def test_comments_and_file_list_refer_to_existing_names() -> None:
    assert {name.partition("/")[0] for name in protofiles.COMMENTS} <= set(SERVICES)
    assert {f"skep.v1.{name}" for name in protofiles.COMMENTS if "/" in name} <= set(METHODS)
    modules = {kind.__module__ for kind in descriptors.api_types()}
    assert {name for _, names in protofiles.FILES.values() for name in names} <= modules


def test_field_docstrings_become_comments() -> None:
    text = protofiles.render_files()["objects.proto"]
    assert "  // Reported by the node.\n  NodeDescription description =" in text
    assert "`x-on-disconnect: keep`.\n  FENCING_KEEP =" in text


def test_internal_names_exist() -> None:
    kinds = descriptors.api_types()
    members = {kind.__name__: getattr(kind, "__struct_fields__", ()) for kind in kinds}
    members |= {service: ("*", *methods) for service, methods in SERVICES.items()}
    for owner, names in INTERNAL.items():
        assert set(names.split()) <= set(members[owner]), owner


def test_type_is_internal_unless_a_public_method_or_field_leads_to_it() -> None:
    assert is_internal("WorkerMessage")
    assert is_internal("Epoch", "id")
    # Workers send it, but users read it too.
    assert not is_internal("TaskStatus")


@pytest.mark.slow
def test_internal_parts_are_marked() -> None:
    text = "".join(protofiles.render_files().values())
    assert re.search(r" feature_level = \d+;  // Internal\.\n", text)
    assert re.search(r"rpc ReportAudit.*;  // Internal\.\n", text)
    marked = set(re.findall(r"(?m)^// Internal\..*\n(?://.*\n)*\w+ (\w+)", text))
    assert {"Workers", "WorkerMessage"} <= marked
    assert not {"Control", "Task"} & marked
