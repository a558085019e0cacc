"""Writes the files in proto/, the description of the gRPC API for clients in other languages.

`make api` makes them from the domain types and their docstrings. A number keeps its field for ever,
since programs are built from older files. Nothing is written where one would get another field.
"""

from __future__ import annotations

import enum
import inspect
import re
import sys
import textwrap
from pathlib import Path

from skep.api.descriptors import PACKAGE, REMOVED, SCALARS, Label, described, enum_values, fields
from skep.api.methods import SERVICES, Streamed
from skep.domain.base import Struct, get_wire_name

FOLDER = Path(__file__).parents[2] / "proto" / "skep" / "v1"

OBJECTS = "objects"
_REMOVED = "a removed field"
_TYPE = re.compile(r"\b([A-Z]\w*) ")
# By file: what it is about, and the modules of skep/domain whose types are in it. The types of all
# other modules are in "objects".
FILES = {
    "control": (
        "The control API, for users and their programs.",
        ("autolock", "calls", "control", "files", "logs", "managers", "planning", "showing"),
    ),
    "execution": ("Programs in tasks, and the files of volumes.", ("execution",)),
    "history": ("The history of what tasks, nodes and ports use and do.", ("history",)),
    "images": ("The images that a cluster keeps itself.", ("images",)),
    "people": ("The users of a cluster, and its audit log.", ("people",)),
    "identity": (
        "How machines join a cluster and renew their certificates. Certificates and keys are PEM.",
        ("identity", "joining"),
    ),
    "session": ("The stream between a worker and the leader.", ("session",)),
    "endpoints": ("The stream that each netproxy follows, from any manager.", ("endpoints",)),
    "attach": ("The calls of a worker to the netproxy of its node.", ("attach",)),
    OBJECTS: (
        "The objects of the cluster's database. Times and durations are in nanoseconds. An absent "
        "field has its default, but a zero that is sent is a value.",
        (),
    ),
}

_ANY_MANAGER = "Every manager accepts every call; those that don't lead forward it to the leader."
COMMENTS = {
    "Control": _ANY_MANAGER,
    "Control/Calls": "Calls of this and other services, many at a time. Each one is answered when "
    "it is complete, in any order.",
    "People": _ANY_MANAGER,
    "People/ReportAudit": "Only for managers.",
    "People/UsePageLink": "Only for managers.",
    "Identity": _ANY_MANAGER,
    "Identity/Join": "For machines with a join token.",
    "Identity/BecomeManager": "This and the following calls are for nodes.",
    "Identity/CheckLeave": "Changes nothing, and is refused where Leave would be, or "
    "while a job is running on the node.",
    "Identity/GetJoinToken": "This and the following calls are for admins.",
    "Execution": f"{_ANY_MANAGER} If the program can't run, the stream ends with an error.",
    "Execution/Upgrade": "Installs a package of Skep on a node, as root. The second answer means "
    "that the package may be sent. The stream breaks when the node's programs restart.",
    "Execution/Volume": "Saves, restores, deletes or measures a volume's files on a node that has "
    "them.",
    "ExecutionWorkers": "Served by the leader, for the worker that it has sent the request to.",
    "Execution/Push": "Sends images to the cluster, which then needs no registry for them.",
    "Images": f"{_ANY_MANAGER} For nodes, which give each other images.",
    "ImageNodes": "Between nodes, without gRPC.",
    "Managers": "Between managers: followers report to the leader.",
    "Managers/Diagnose": "Asks only the nodes whose netproxies follow the called manager.",
    "Workers": "Served by the leader. Other managers answer FAILED_PRECONDITION, with the leader's "
    'address in the trailing metadata "leader".',
}


def texts() -> dict[str, str]:
    """The content of each file, by its name."""
    return {f"{file}.proto": _text(file, about) for file, (about, _) in FILES.items()}


def _text(file: str, about: str) -> str:
    kinds = [kind for kind in described() if _file_of(kind) == file]
    services = {
        name: methods for name, methods in SERVICES.items() if file_of_service(name) == file
    }
    parts = [part.of for kind in kinds if issubclass(kind, Struct) for part in fields(kind)]
    parts += [
        kind for methods in services.values() for each in methods.values() for kind in each[:2]
    ]
    imports = {_file_of(part) for part in parts if part not in SCALARS} - {file}
    head = f'{_comment(about)}syntax = "proto3";\n\npackage {PACKAGE};\n'
    lines = "".join(f'import "skep/v1/{name}.proto";\n' for name in sorted(imports))
    blocks = [head, lines, *map(_definition, kinds), *map(_service, services)]
    return "\n".join(filter(None, blocks))


def file_of_service(service: str) -> str:
    """The name of the file that a service is in: that of its first request."""
    return _file_of(next(iter(SERVICES[service].values())).request)


def _file_of(kind: type) -> str:
    module = kind.__module__.rpartition(".")[2]
    return next((file for file, (_, modules) in FILES.items() if module in modules), OBJECTS)


def _definition(kind: type[Struct] | type[enum.Enum]) -> str:
    lines = []
    if removed := REMOVED.get(get_wire_name(kind)):
        lines.append(f"reserved {', '.join(map(str, removed))};")
    if issubclass(kind, Struct):
        word = "message"
        for name, number, _, label, of, _ in fields(kind):
            value = SCALARS.get(of, get_wire_name(of))
            value = f"map<string, {value}>" if label is Label.MAP else f"{label.value} {value}"
            lines.append(f"{value.strip()} {name} = {number};")
    else:
        word = "enum"
        lines += [f"{name} = {number};" for name, number in enum_values(kind).items()]
    return _block(f"{word} {get_wire_name(kind)}", inspect.getdoc(kind) or "", lines)


def _service(service: str) -> str:
    lines = []
    for name, (request, answer, streamed) in SERVICES[service].items():
        sent = "stream " if Streamed.REQUESTS in streamed else ""
        returned = "stream " if Streamed.ANSWERS in streamed else ""
        lines += _comment(COMMENTS.get(f"{service}/{name}", ""), 98).splitlines()
        sent, returned = sent + get_wire_name(request), returned + get_wire_name(answer)
        lines.append(f"rpc {name}({sent}) returns ({returned});")
    return _block(f"service {service}", COMMENTS.get(service, ""), lines)


def _block(title: str, about: str, lines: list[str]) -> str:
    body = textwrap.indent("".join(f"{line}\n" for line in lines), "  ")
    return f"{_comment(about)}{title} {{{body and chr(10)}{body}}}\n"


def _comment(text: str, width: int = 100) -> str:
    paragraphs = [textwrap.wrap(part, width - 3) for part in text.split("\n\n")]
    lines = [line for part in paragraphs for line in ("", *part)][1:]
    return "".join(f"// {line}".rstrip() + "\n" for line in lines)


def numbers(text: str) -> dict[tuple[str, int], str]:
    """The meaning of each number of the messages and enums in some files. The request and the
    answer of a method are numbered as well."""
    found = {}
    kind = ""
    for line in text.splitlines():
        if match := re.match(r"(?:message|enum) (\w+)", line):
            kind = match[1]
        elif match := re.fullmatch(r"  (?:optional )?(.+) = (\d+);", line):
            found[kind, int(match[2])] = match[1]
        elif match := re.fullmatch(r"  reserved (.+);", line):
            found.update({(kind, int(number)): _REMOVED for number in match[1].split(",")})
        elif match := re.fullmatch(r"  rpc (\w+)\((.+)\) returns \((.+)\);", line):
            found.update({(match[1], place): f"{match[place]} message" for place in (2, 3)})
    return found


def moved(before: str, now: str) -> list[str]:
    """The numbers that would get another meaning, each with a sentence for a person."""
    old, new = numbers(before), numbers(now)
    names = {kind: kind for kind, _ in new}
    # The names of types don't travel. A renamed one is found where it is used.
    for place, meaning in old.items():
        for was, is_now in zip(
            _TYPE.findall(meaning), _TYPE.findall(new.get(place, "")), strict=False
        ):
            names.setdefault(was, is_now)
    found = []
    for (kind, number), meaning in old.items():
        present = new.get((names.get(kind, ""), number), "nothing")
        if (
            kind in names
            and present != _REMOVED
            and _TYPE.sub("", present) != _TYPE.sub("", meaning)
        ):
            found.append(f"{kind}: {number} stands for {meaning}, not for {present}")
    return found


def main() -> None:
    """Write the files, unless a number would get another meaning."""
    made = texts()
    before = "".join(path.read_text() for path in sorted(FOLDER.glob("*.proto")))
    if found := moved(before, "".join(made.values())):
        sys.exit(
            "\n".join(found) + "\nNothing was written, because clients use these numbers. Put new "
            "fields at the end of their type, and the number of a removed one into REMOVED in "
            "skep/api/descriptors.py."
        )
    for name, text in made.items():
        (FOLDER / name).write_text(text)


if __name__ == "__main__":
    main()
