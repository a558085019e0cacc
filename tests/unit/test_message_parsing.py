"""Checks that no code makes a decision by parsing one of Skep's human-readable messages.

Add a typed field instead; see "Conditions" in docs/contributing/internals.md. The check recognizes
messages by the names of the fields and variables that hold them.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PACKAGES = ("skep", "manager", "worker", "netproxy")

THIRD_PARTY = {
    "manager/cluster/certificates/core/lego_output.py:_find_last_message",
    "manager/controllers/git/adapters/https.py:_connect",
    "manager/database/raft/adapters/engine_transport.py:_send_append",
    "netproxy/kernel/nft/adapters/nft.py:_list",
    "skep/api/codec.py:_locate_error",
    "skep/client/task_files.py:_check_exit",
    "skep/domain/log_patterns.py:_compile",
    "skep/runtime/fastloop.py:_handle_loop_exception",
    "worker/volumes/adapters/backups/helper.py:_mount",
    "worker/engine/docker/adapters/engine.py:_start",
    "worker/engine/docker/adapters/images.py:_inspect",
    "worker/engine/docker/adapters/logs.py:_request",
    "worker/engine/docker/adapters/preflight.py:_start",
    "worker/engine/docker/adapters/probe.py:run",
    "worker/engine/docker/core/errors.py:find_conflicting_container",
    "worker/engine/docker/core/errors.py:translate_error",
    "worker/engine/docker/core/pull.py:translate_pull_error",
    "worker/engine/docker/core/state.py:_error",
    "worker/engine/process/core/records.py:explain_exit",
}
"""The functions that classify the messages of another program."""

WORDING_ONLY = {
    "manager/api/dockerapi/core/errors.py:error_status",
    "manager/controllers/git/api.py:_recall_rejection",
    "manager/controllers/git/core/attempts.py:classify_error",
    "manager/controllers/git/core/stack_files.py:read_stack",
    "skep/cli/cluster/deletion.py:send_confirmed",
    "skep/cli/cluster/deletion.py:send_publishing",
    "skep/ui/changes.py:plan_or_apply",
    "skep/cli/commands/follow.py:_describe_error",
    "skep/explain/following.py:_to_finding",
    "skep/cli/main.py:_report_failure",
    "skep/domain/tasktext.py:__contains__",
    "skep/errors.py:relabel_field",
    "skep/explain/mounts.py:mount_notes",
    "skep/explain/stacks.py:_with_name",
    "skep/stackfile/reader.py:describe",
    "skep/support/redaction.py:redact_log_line",
    "skep/swarmimport/services.py:read_leniently",
    "skep/ui/core/viewmodels.py:shorten_failure",
    "skep/ui/stacks.py:parse_problem",
}
"""The functions that only adjust how a message is displayed, such as to avoid a repetition."""

_MESSAGE = re.compile(
    r"(?!_?by_)(?:\w+_)?(?:message|error|reason|problem|note|summary|blocker|warning)"
)
_METHODS = re.compile(
    r"(?:starts|ends)with|r?partition|r?split|r?find|remove(?:pre|suf)fix|replace"
)
_PATTERN_METHODS = ("search", "match", "fullmatch", "findall", "finditer", "sub")


def _is_message(node: ast.expr) -> bool:
    match node:
        case ast.Name(id=name) | ast.Attribute(attr=name):
            return _MESSAGE.fullmatch(name) is not None
        case ast.Call(func=ast.Name(id="str"), args=[value]):
            return _is_message(value)
        case ast.Call(func=ast.Attribute(value=value, attr="lower" | "strip")):
            return _is_message(value)
        case ast.Call(func=ast.Name(id="describe_status" | "explain_status")):
            return True
    return False


def _is_text(node: ast.expr) -> bool:
    """Return whether an expression is or contains a literal or constant that may be a message."""
    match node:
        case ast.Constant(value=str(value)):
            return bool(value)
        case ast.Name(id=name) | ast.Attribute(attr=name):
            return name.endswith("_MESSAGE")
        case ast.Tuple(elts=items) | ast.Set(elts=items):
            return any(map(_is_text, items))
    return isinstance(node, ast.JoinedStr)


def _parses_message(node: ast.AST) -> bool:
    match node:
        case ast.Call(func=ast.Attribute(value=value, attr=method), args=[_, *_] as arguments):
            if _METHODS.fullmatch(method):
                return _is_message(value)
            return method in _PATTERN_METHODS and any(map(_is_message, arguments))
        case ast.Compare(left=left, ops=[ast.In() | ast.NotIn()], comparators=[right]):
            return _is_message(right) or (_is_message(left) and _is_text(right))
        case ast.Compare(left=left, ops=[ast.Eq() | ast.NotEq()], comparators=[right]):
            return _is_message(left) and _is_text(right)
    return False


def _find_parsers(source: str) -> Iterator[str]:
    """Yield the names of the functions that parse a message."""
    for node in ast.walk(ast.parse(source)):
        is_function = isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        if is_function and any(map(_parses_message, ast.walk(node))):
            yield getattr(node, "name", "")


@pytest.mark.slow
def test_no_function_parses_a_message() -> None:
    paths = (path for package in PACKAGES for path in (ROOT / package).rglob("*.py"))
    parsers = {
        f"{path.relative_to(ROOT)}:{name}"
        for path in paths
        for name in _find_parsers(path.read_text())
    }
    assert parsers == THIRD_PARTY | WORDING_ONLY


@pytest.mark.parametrize(
    ("expression", "is_parsing"),
    [
        ('status.error.startswith("unhealthy")', True),
        ('str(error).endswith("connection refused")', True),
        ("ENGINE_SHUTDOWN in status.error", True),
        ('re.search("was lost", reason)', True),
        ("status.message != NEVER_STARTED_MESSAGE", True),
        ('row.note not in ("", "updated")', True),
        ('describe_status(status) == "ready"', True),
        ("old.message != new.message", False),
        ('" ".join(message.split())', False),
        ("DUPLICATE in error.details", False),
    ],
)
def test_check_recognizes_parsing(expression: str, is_parsing: bool) -> None:
    assert bool(list(_find_parsers(f"def f():\n    return {expression}"))) is is_parsing
