"""Every text field of a row or a response is classified by who may read it.

Classify a new field in one of these ways:

- Declare it as `Confidential[...]` if it can hold an environment value, a command, an option or
  file content, or anything that confirms a guess of one, such as a digest.
- Declare it as `Text` if it can quote a task, its files or its engine; see `skep.domain.tasktext`.
- Otherwise, add its name to text_fields.toml, which explains the remaining classes.

Fields with an ID type, such as `NodeId`, are public.
"""

from __future__ import annotations

import tomllib
import typing
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from skep.api.methods import METHODS, Streamed
from skep.domain.base import Struct
from skep.domain.confidential import (
    Confidential,
    find_fields,
    get_marker,
    list_fields,
    list_structs,
)
from skep.domain.tasktext import TaskText, Text, is_text_type
from skep.manager.api.control import watch
from skep.manager.database.store.core.tables import TABLES
from skep.manager.orchestration.identity.permissions import PERMISSIONS

LISTED = {
    section: {f"{kind}.{name}" for kind, names in kinds.items() for name in names.split()}
    for section, kinds in tomllib.loads(
        Path(__file__).with_name("text_fields.toml").read_text()
    ).items()
}
FOR_USERS = [name for name in METHODS if any(role.is_user for role in PERMISSIONS.get(name, ()))]
FOR_LIMITED = [name for name in FOR_USERS if any(role.is_limited for role in PERMISSIONS[name])]
ROOTS = (*TABLES.values(), *(METHODS[name].response for name in FOR_USERS))


def holds_text(annotation: Any) -> bool:
    return annotation in (str, bytes) or any(map(holds_text, typing.get_args(annotation)))


def list_undeclared(roots: Iterable[type[Struct]]) -> set[str]:
    """Return the reachable text fields, except for those that their type classifies."""
    pending, seen, names = list(roots), set[type[Struct]]({TaskText}), set[str]()
    while pending:
        if (kind := pending.pop()) in seen:
            continue
        seen.add(kind)
        for field in list_fields(kind):
            pending += list_structs(field.type)
            if holds_text(field.type) and not (get_marker(field.type) or is_text_type(field.type)):
                # An inherited field, such as a row's ID, is classified once.
                owner = next(
                    base
                    for base in kind.__mro__
                    if field.name in vars(base).get("__annotations__", ())
                )
                names.add(f"{owner.__name__}.{field.name}")
    return names


def find_unclassified(roots: Iterable[type[Struct]]) -> list[str]:
    return sorted(list_undeclared(roots).difference(*LISTED.values()))


def test_every_text_field_is_classified() -> None:
    assert find_unclassified(ROOTS) == [], __doc__


def test_every_listed_field_exists_and_has_one_class() -> None:
    listed = [name for names in LISTED.values() for name in names]
    assert sorted(set(listed) - list_undeclared(ROOTS)) == []
    assert len(listed) == len(set(listed))


def test_no_response_to_a_deployer_or_a_viewer_has_a_restricted_field() -> None:
    reachable = list_undeclared(METHODS[name].response for name in FOR_LIMITED)
    assert reachable & LISTED["restricted"] == set()


def test_only_the_watch_streams_confidential_fields() -> None:
    """Responses to unary calls are redacted by default, but a stream must do that itself."""
    streams = (name for name in FOR_LIMITED if Streamed.RESPONSES in METHODS[name].streamed)
    assert [name for name in streams if find_fields(METHODS[name].response, get_marker)] == [
        watch.METHOD
    ]


class Detail(Struct, frozen=True, kw_only=True):
    hints: tuple[tuple[str, bytes], ...] = ()
    password: Confidential[str] = ""
    error: Text = ""
    count: int = 0


class NewResponse(Struct, frozen=True, kw_only=True):
    note: str | None = None
    details: tuple[Detail, ...] = ()


def test_a_new_text_field_is_reported() -> None:
    assert find_unclassified((NewResponse,)) == ["Detail.hints", "NewResponse.note"]
