"""The description of the API for clients in other languages, which must never break them."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet

from skep.api import descriptors, protofiles
from skep.api.methods import METHODS, SERVICES
from skep.domain.base import get_wire_name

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


def test_the_files_describe_the_present_types() -> None:
    found = {path.name: path.read_text() for path in protofiles.PROTO_DIR.iterdir()}
    assert found == protofiles.render_files(), "run `make api`"


@pytest.mark.process
def test_protoc_reads_in_the_files_what_servers_know(tmp_path: Path) -> None:
    root, to = protofiles.PROTO_DIR.parents[1], tmp_path / "set"
    protoc = (sys.executable, "-m", "grpc_tools.protoc", f"-I{root}", f"--descriptor_set_out={to}")
    subprocess.run((*protoc, *protofiles.PROTO_DIR.iterdir()), check=True, timeout=60.0)
    known = descriptors.pool().FindFileByName("skep/v1/skep.proto").serialized_pb
    assert _described(FileDescriptorSet.FromString(to.read_bytes()).file) == _described(
        [FileDescriptorProto.FromString(known)]
    )


def _described(files: Iterable[FileDescriptorProto]) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for file in files:
        for message in file.message_type:
            for field in message.field:
                field.ClearField("json_name")
            for entry in message.nested_type:
                for field in entry.field:
                    field.ClearField("json_name")
        for kind in (file.message_type, file.enum_type, file.service):
            found.update({each.name: each for each in kind})
    return found


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("labels = 5;", "labels = 5;\n  string name = 6;"),
        ("RED = 1;", "RED = 1;\n  COLOUR_BLUE = 2;"),
        ("repeated Node", "repeated Machine"),
        ("optional int64", "int64"),
        ("2;\n  string id = 1;", "1, 2;"),
        (BEFORE[BEFORE.index("enum") : BEFORE.index("service")], ""),
    ],
    ids=[
        "new field",
        "new value",
        "renamed type",
        "other default",
        "removed field",
        "type without a use",
    ],
)
def test_changes_that_no_client_notices(old: str, new: str) -> None:
    assert protofiles.find_breaking_changes(BEFORE, BEFORE.replace(old, new)) == []


@pytest.mark.parametrize(
    ("old", "new", "says"),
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
def test_changes_that_break_clients_are_found(old: str, new: str, says: str) -> None:
    (found,) = protofiles.find_breaking_changes(BEFORE, BEFORE.replace(old, new))
    assert found.startswith(says)


def test_a_renamed_type_keeps_its_numbers() -> None:
    renamed = BEFORE.replace("message Row", "message Line").replace("stream Row", "stream Line")
    assert protofiles.find_breaking_changes(BEFORE, renamed) == []
    (found,) = protofiles.find_breaking_changes(BEFORE, renamed.replace("string id", "string key"))
    assert found == "Row: number 1 would change from string id to string key"


def test_numbers_of_removed_fields_belong_to_present_types() -> None:
    assert set(descriptors.REMOVED) <= {get_wire_name(kind) for kind in descriptors.api_types()}


def test_nothing_is_written_that_breaks_clients(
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


def test_comments_and_files_are_of_what_there_is() -> None:
    assert {name.partition("/")[0] for name in protofiles.COMMENTS} <= set(SERVICES)
    assert {f"skep.v1.{name}" for name in protofiles.COMMENTS if "/" in name} <= set(METHODS)
    modules = {kind.__module__ for kind in descriptors.api_types()}
    assert {name for _, names in protofiles.FILES.values() for name in names} <= modules


def test_field_docstrings_become_comments() -> None:
    text = protofiles.render_files()["objects.proto"]
    assert "  // Reported by the node.\n  NodeDescription description =" in text
    assert "`x-on-disconnect: keep`.\n  FENCING_KEEP =" in text
