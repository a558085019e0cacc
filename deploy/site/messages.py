"""The page of all messages, made from the code that prints them.

Messages say what is wrong, and after a semicolon what to do. What they insert is in capitals.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
# The functions and errors whose text users read.
ERRORS = {
    *("Failure", "Rejected", "CallError", "BadValue", "BadTemplate", "RegistryError", "Wrong"),
    "OperationError",
    *("already_exists", "error_at", "failed_precondition", "refuse", "refusal"),
    *("_denied", "_failure", "_refusal", "_refused", "_wrong"),
}
AREAS = {
    "Services that don't run as specified": ("skep/explain",),
    "Stack files": ("skep/stackfile",),
    "Commands": (
        "skep/cli",
        "skep/build",
        "skep/discovery",
        "skep/localcluster",
        "skep/machine",
        "skep/nodesetup",
        "skep/swarmimport",
    ),
    "Managers": ("skep/domain", "manager"),
    "Nodes": ("worker", "netproxy"),
}
# Besides what they insert.
LEAST_WORDS = 3


def page() -> str:
    """The page in Markdown."""
    parts = [
        "# What does this message mean?",
        "Search this page for a part of the message. Words in capitals stand for what differs: a "
        "name, a number, a file. `skep service why` explains a service with all that is known.",
    ]
    for title, folders in AREAS.items():
        rows = sorted({row for folder in folders for row in _rows(ROOT / folder)})
        lines = (f"| {message} | {cure} |" for message, cure in rows)
        parts += [f"## {title}", "\n".join(("| message | what to do |", "|---|---|", *lines))]
    return "\n\n".join(parts) + "\n"


def _rows(folder: Path) -> Iterator[tuple[str, str]]:
    for path in sorted(folder.rglob("*.py")):
        for node in ast.walk(ast.parse(path.read_text())):
            for text in _texts(node, is_story=folder.name == "explain"):
                what, _, cure = text.partition("; ")
                if sum(not word.isupper() for word in what.split()) >= LEAST_WORDS:
                    yield _cell(what), _cell(cure)


def _texts(node: ast.AST, *, is_story: bool) -> Iterator[str]:
    """The messages that a piece of code makes."""
    if isinstance(node, ast.Raise) and isinstance(node.exc, ast.Call) and not is_story:
        of = node.exc.func
        name = of.id if isinstance(of, ast.Name) else getattr(of, "attr", "")
        found = [text for each in node.exc.args if (text := _text(each))]
        if name in ERRORS and found:
            yield max(found, key=len)
    elif is_story and isinstance(node, ast.Call) and getattr(node.func, "id", "") == "Finding":
        given = {each.arg: _text(each.value) for each in node.keywords}
        if given.get("what"):
            yield "; ".join(filter(None, (given["what"], given.get("advice"))))
    elif is_story and isinstance(node, ast.Return) and isinstance(node.value, ast.Tuple):
        parts = [_text(each) for each in node.value.elts]
        if len(parts) == 2 and parts[0]:
            yield "; ".join(filter(None, parts))


def _text(node: ast.AST) -> str:
    """The text of an expression, with names for what it inserts; "" if it has none of its own."""
    if isinstance(node, ast.Constant):
        return node.value if isinstance(node.value, str) else ""
    if isinstance(node, ast.JoinedStr):
        return "".join(map(_part, node.values))
    if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Add):
        return _text(node.left) + _text(node.right)
    return ""


def _part(node: ast.expr) -> str:
    if not isinstance(node, ast.FormattedValue):
        return _text(node)
    names = [each.attr for each in ast.walk(node) if isinstance(each, ast.Attribute)]
    names += [each.id for each in ast.walk(node) if isinstance(each, ast.Name)]
    named: Iterable[str] = (name for name in names if name not in {"name", "self"})
    return next(named, "NAME").strip("_").replace("_", " ").upper()


def _cell(text: str) -> str:
    """A text that Markdown takes as it is."""
    return re.sub(r"([\\|*_<>\[\]`{}$~])", r"\\\1", " ".join(text.split()))
