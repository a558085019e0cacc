"""Generates the files in proto/, which describe the gRPC API for clients in other languages.

`make api` builds them from the domain types and their docstrings. Field numbers must never change,
because existing clients were built from older files. If one would change, nothing is written.
"""

from __future__ import annotations

import ast
import enum
import functools
import inspect
import itertools
import re
import sys
import textwrap
from pathlib import Path

from skep.api.descriptors import (
    PACKAGE,
    REMOVED,
    SCALARS,
    Label,
    api_types,
    enum_numbers,
    enum_values,
    fields,
)
from skep.api.internal import is_internal
from skep.api.methods import SERVICES, Streamed
from skep.domain.base import Struct

PROTO_DIR = Path(__file__).parents[2] / "proto" / "skep" / "v1"

OBJECTS = "objects"
INTERNAL_MARK = "  // Internal."
_INTERNAL_NOTE = 'Anything marked "Internal" can change in any release without notice.'
_REMOVED = "a removed field"
_TYPE = re.compile(r"\b([A-Z]\w*) ")
# For each file: its description, and the modules of skep/domain that provide its types. Types from
# all other modules go into "objects".
FILES = {
    "control": (
        "The control API for users and client applications.",
        (
            "skep.domain.messages.autolock",
            "skep.domain.messages.calls",
            "skep.domain.messages.checklist",
            "skep.domain.messages.failover",
            "skep.domain.messages.control",
            "skep.domain.messages.files",
            "skep.domain.messages.git",
            "skep.domain.messages.logs",
            "skep.domain.messages.managers",
            "skep.domain.messages.planning",
            "skep.domain.messages.tables",
        ),
    ),
    "execution": (
        "Running commands in tasks and accessing the files in volumes.",
        ("skep.domain.messages.execution",),
    ),
    "history": (
        "Time series of resource usage and activity for tasks, nodes and ports.",
        ("skep.domain.messages.history",),
    ),
    "images": (
        "The cluster's built-in image registry.",
        ("skep.domain.messages.images", "skep.domain.rows.images"),
    ),
    "users": ("Cluster users and the audit log.", ("skep.domain.rows.users",)),
    "identity": (
        "Joining a cluster and renewing certificates. Certificates and keys are PEM-encoded.",
        ("skep.domain.identity", "skep.domain.messages.joining"),
    ),
    "session": ("The stream between a worker and the leader.", ("skep.domain.messages.session",)),
    "endpoints": (
        "The endpoint stream that each netproxy watches. Any manager can serve it.",
        ("skep.domain.messages.endpoints",),
    ),
    "netproxy": (
        "Calls from a worker to the netproxy on its node.",
        ("skep.domain.messages.attach",),
    ),
    OBJECTS: (
        "The objects in the cluster's database. Times and durations are in nanoseconds. An absent "
        "field takes its default, but an explicit zero is a value.",
        (),
    ),
}

_ANY_MANAGER = "Any manager accepts any call. Followers forward it to the leader."
COMMENTS = {
    "Control": _ANY_MANAGER,
    "Control/StreamCalls": (
        "Multiplexes calls to this and other services. Each response is sent as soon as it is "
        "ready, in any order."
    ),
    "Control/RequestPolls": "Restricted to managers.",
    "Users": _ANY_MANAGER,
    "Users/ReportAudit": "Restricted to managers.",
    "Users/UseLoginLink": "Restricted to managers.",
    "Identity": _ANY_MANAGER,
    "Identity/Join": "Requires a join token.",
    "Identity/CheckJoin": "A dry run of Join that also tests connectivity. Requires a join token.",
    "Identity/BecomeManager": "This and the following methods are called by nodes.",
    "Identity/CheckLeave": (
        "A dry run of Leave. Fails if Leave would fail, or if a job is running on the node."
    ),
    "Identity/GetJoinToken": "This and the following methods are called by admins.",
    "Execution": f"{_ANY_MANAGER} If the command cannot be started, the stream ends with an error.",
    "Execution/Upgrade": (
        "Sends a Skep package to the node that an upgrade is waiting for, which installs it as "
        "root. The client can send the package after the second response. The stream breaks when "
        "the node's daemons restart."
    ),
    "Execution/AccessVolume": (
        "Backs up, restores, deletes or measures a volume's files on a node that stores them."
    ),
    "ExecutionWorkers": "Served by the leader and called by the worker that received the request.",
    "Execution/Push": "Pushes images to the cluster, so that no external registry is needed.",
    "Images": f"{_ANY_MANAGER} Called by nodes for peer-to-peer image distribution.",
    "ImageNodes": "Served between nodes. Does not use gRPC.",
    "Managers": "Served between managers. Followers report to the leader.",
    "Managers/DiagnoseNetproxies": "Queries only the netproxies connected to this manager.",
    "Workers": (
        "Served by the leader. Other managers respond with FAILED_PRECONDITION and the leader's "
        'address in the "leader" trailing metadata.'
    ),
}


def render_files() -> dict[str, str]:
    """Return the content of each .proto file, keyed by file name."""
    return {
        f"{file}.proto": _render_file(file, description) for file, (description, _) in FILES.items()
    }


def _render_file(file: str, description: str) -> str:
    kinds = [kind for kind in api_types() if _file_of(kind) == file]
    services = {
        name: methods for name, methods in SERVICES.items() if file_of_service(name) == file
    }
    parts = [part.value_type for kind in kinds if issubclass(kind, Struct) for part in fields(kind)]
    parts += [
        kind for methods in services.values() for method in methods.values() for kind in method[:2]
    ]
    imports = {_file_of(part) for part in parts if part not in SCALARS} - {file}
    description += f"\n\n{_INTERNAL_NOTE}"
    head = f'{_comment(description)}syntax = "proto3";\n\npackage {PACKAGE};\n'
    lines = "".join(f'import "skep/v1/{name}.proto";\n' for name in sorted(imports))
    blocks = [head, lines, *map(render_type, kinds), *map(render_service, services)]
    return "\n".join(filter(None, blocks))


def file_of_service(service: str) -> str:
    """Return the name of the .proto file that defines a service.

    A service is defined in the same file as its first request type.
    """
    return _file_of(next(iter(SERVICES[service].values())).request)


def _file_of(kind: type) -> str:
    module = kind.__module__
    return next((file for file, (_, modules) in FILES.items() if module in modules), OBJECTS)


def render_type(kind: type[Struct] | type[enum.Enum]) -> str:
    """Return the definition of a message or an enum."""
    lines = []
    if removed := REMOVED.get(kind.__name__):
        lines.append(f"reserved {', '.join(map(str, removed))};")
    if issubclass(kind, Struct):
        keyword = "message"
        for name, number, _, label, value_type in fields(kind):
            lines += _field_comment(kind, name)
            value = SCALARS.get(value_type, value_type.__name__)
            value = f"map<string, {value}>" if label is Label.MAP else f"{label.value} {value}"
            lines.append(f"{value.strip()} {name} = {number};{_mark(kind.__name__, name)}")
    else:
        keyword = "enum"
        members = {number: member.name for member, number in enum_numbers(kind).items()}
        for name, number in enum_values(kind).items():
            lines += _field_comment(kind, members.get(number, ""))
            lines.append(f"{name} = {number};")
    about = inspect.getdoc(kind) or ""
    return _block(keyword, kind.__name__, about, lines)


def _field_comment(kind: type, attribute: str) -> list[str]:
    """Return the docstring of a field or enum member as comment lines."""
    docstring = _read_field_docstrings(kind.__module__).get((kind.__name__, attribute), "")
    return _comment(docstring, 98).splitlines()


@functools.cache
def _read_field_docstrings(module: str) -> dict[tuple[str, str], str]:
    """Return a module's field docstrings by (class, field). They exist only in the source."""
    docstrings = {}
    for definition in ast.parse(inspect.getsource(sys.modules[module])).body:
        if not isinstance(definition, ast.ClassDef):
            continue
        for statements in itertools.pairwise(definition.body):
            match statements:
                case (
                    ast.AnnAssign(target=ast.Name(name)) | ast.Assign(targets=[ast.Name(name)]),
                    ast.Expr(ast.Constant(str(text))),
                ):
                    docstrings[definition.name, name] = inspect.cleandoc(text)
    return docstrings


def render_service(service: str) -> str:
    """Return the definition of a service."""
    lines = []
    for name, (request, response, streamed) in SERVICES[service].items():
        sent = "stream " if Streamed.REQUESTS in streamed else ""
        returned = "stream " if Streamed.RESPONSES in streamed else ""
        lines += _comment(COMMENTS.get(f"{service}/{name}", ""), 98).splitlines()
        sent, returned = sent + request.__name__, returned + response.__name__
        lines.append(f"rpc {name}({sent}) returns ({returned});{_mark(service, name)}")
    return _block("service", service, COMMENTS.get(service, ""), lines)


def _mark(owner: str, member: str) -> str:
    """Return the trailing comment of a field or method, unless its owner is marked as a whole."""
    return INTERNAL_MARK if is_internal(owner, member) and not is_internal(owner) else ""


def _block(keyword: str, name: str, description: str, lines: list[str]) -> str:
    body = textwrap.indent("".join(f"{line}\n" for line in lines), "  ")
    if is_internal(name):
        description = f"Internal. {description}"
    return f"{_comment(description)}{keyword} {name} {{{body and chr(10)}{body}}}\n"


def _comment(text: str, width: int = 100) -> str:
    paragraphs = [textwrap.wrap(part, width - 3) for part in text.split("\n\n")]
    lines = [line for part in paragraphs for line in ("", *part)][1:]
    return "".join(f"// {line}".rstrip() + "\n" for line in lines)


def parse_field_numbers(text: str) -> dict[tuple[str, int], str]:
    """Parse .proto source into a map from field and enum numbers to their definitions.

    Method request and response types are included as numbers 2 and 3.
    """
    definitions = {}
    kind = ""
    for line in text.replace(INTERNAL_MARK, "").splitlines():
        if match := re.match(r"(?:message|enum) (\w+)", line):
            kind = match[1]
        elif match := re.fullmatch(r"  (?:optional )?(.+) = (\d+);", line):
            definitions[kind, int(match[2])] = match[1]
        elif match := re.fullmatch(r"  reserved (.+);", line):
            definitions.update({(kind, int(number)): _REMOVED for number in match[1].split(",")})
        elif match := re.fullmatch(r"  rpc (\w+)\((.+)\) returns \((.+)\);", line):
            definitions.update(
                {(f"rpc {match[1]}", group): f"{match[group]} message" for group in (2, 3)}
            )
    return definitions


def find_breaking_changes(before: str, after: str) -> list[str]:
    """Return the incompatible field number changes between two .proto sources."""
    old, new = parse_field_numbers(before), parse_field_numbers(after)
    names = {kind: kind for kind, _ in new}
    # Type names are not sent over the wire, so match renamed types by where they are used.
    for key, meaning in old.items():
        for old_type, new_type in zip(
            _TYPE.findall(meaning), _TYPE.findall(new.get(key, "")), strict=False
        ):
            names.setdefault(old_type, new_type)
    changes = []
    for (kind, number), meaning in old.items():
        new_meaning = new.get((names.get(kind, ""), number), "nothing")
        if (
            kind in names
            and new_meaning != _REMOVED
            and _TYPE.sub("", new_meaning) != _TYPE.sub("", meaning)
        ):
            changes.append(f"{kind}: number {number} would change from {meaning} to {new_meaning}")
    return changes


def main() -> None:
    """Write the .proto files, unless a field number would change."""
    files = render_files()
    before = "".join(path.read_text() for path in sorted(PROTO_DIR.glob("*.proto")))
    if changes := find_breaking_changes(before, "".join(files.values())):
        sys.exit(
            "\n".join(changes)
            + (
                "\nNo files were written, because existing clients depend on these numbers. Add "
                "new fields at the end of their type, and add the numbers of removed fields to "
                "REMOVED in skep/api/descriptors.py."
            )
        )
    for name, text in files.items():
        (PROTO_DIR / name).write_text(text)


if __name__ == "__main__":
    main()
