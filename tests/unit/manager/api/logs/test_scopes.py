"""Which retained logs a request selects, and which nodes can have them."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import SECOND_NS, NodeId, ServiceId, StackId
from skep.domain.logs import LogFilter
from skep.domain.messages.logs import ReadLogsRequest
from skep.domain.rows.authority import Revocation
from skep.domain.rows.nodes import NodeState
from skep.domain.rows.objects import Revision, revision_id
from skep.domain.rows.stacks import Stack, StackRevision, stack_revision_id
from skep.domain.rows.users import User, UserRole
from skep.domain.spec.service import StackSpec
from skep.errors import CallError, Rejected
from skep.manager.api.logs.core.locations import LogLocations
from skep.manager.api.logs.core.selector import Selection, select
from skep.manager.database.store.core.tables import Tables
from tests.unit.manager.build import node, service

SHOP = StackId("shop-id")
HOUR_NS = 3600 * SECOND_NS


def build_shop() -> Tables:
    """Return a stack at revision 8.

    web changed in every revision, 8 is a rollback to 6, and its history starts at 5. db has never
    changed. old was removed in revision 7.
    """
    tables = Tables()
    tables.put(Stack(id=SHOP, name="shop", spec=StackSpec(name="shop"), revision=8))
    web = service("web", "shop_web", stack_id=SHOP, revision=8, task_revision=6)
    tables.put(web)
    tables.put(service("db", "shop_db", stack_id=SHOP))
    for number, task_revision in ((5, 5), (6, 6), (7, 7), (8, 6)):
        fields: dict[str, Any] = {"number": number, "predecessor": number - 1}
        tables.put(
            Revision(
                id=revision_id(ServiceId("web"), number),
                service_id=web.id,
                task_revision=task_revision,
                spec=web.spec,
                **fields,
            )
        )
        specs = (service("old", "shop_old").spec,) * (number < 7)
        spec = StackSpec(name="shop", services=specs)
        tables.put(
            StackRevision(id=stack_revision_id(SHOP, number), stack_id=SHOP, spec=spec, **fields)
        )
    return tables


def list_versions(selection: Selection, name: str) -> list[int]:
    scopes = selection.scopes
    return [n for n in range(1, 9) if any(scope.has_version(name, n, n) for scope in scopes)]


@pytest.mark.parametrize(
    ("revision", "web", "old", "guessed"),
    [
        (8, [6, 8], [8], []),
        (6, [6], [5, 6], ["shop_old"]),
        (2, [2], [2], ["shop_web"]),
    ],
)
def test_revision_selects_the_tasks_that_it_started_kept_or_restored(
    revision: int, web: list[int], old: list[int], guessed: list[str]
) -> None:
    selection = select(build_shop(), ReadLogsRequest(stacks=("shop",), revision=revision))
    assert list_versions(selection, "shop_web") == web
    assert list_versions(selection, "shop_old") == old
    assert list_versions(selection, "shop_db") == [1, revision]
    assert [entry.scope.service_name for entry in selection.expectations] == guessed
    one = select(build_shop(), ReadLogsRequest(services=("shop_web",), revision=revision))
    assert (list_versions(one, "shop_web"), list_versions(one, "shop_db")) == (web, [])


@pytest.mark.parametrize(
    "fields",
    [
        {"revision": 9},
        {"revision": 0},
        {"revision": 1, "services": ("shop_db",)},
        {"until_ns": 1, "follow": True},
        {"until_ns": 1, "since_ns": 2},
    ],
)
def test_impossible_filters_are_rejected(fields: dict[str, Any]) -> None:
    with pytest.raises(Rejected):
        select(build_shop(), ReadLogsRequest(stacks=("shop",), **fields))


@pytest.mark.parametrize(("stacks", "owner_ids"), [(("shop",), (SHOP,)), (("shop_old", "x"), ())])
def test_what_has_no_row_is_looked_for_only_in_the_users_stacks(
    stacks: tuple[str, ...], owner_ids: tuple[str, ...]
) -> None:
    tables, user = build_shop(), User(id="anna", role=UserRole.VIEWER, stacks=stacks)
    tables.put(service("admin", "standalone"))
    [scope] = select(tables, ReadLogsRequest(tasks=("a" * 25,)), user).scopes
    assert scope.owner_ids == owner_ids
    request = ReadLogsRequest(services=("shop_old",))
    if owner_ids:
        assert [scope.owner_ids for scope in select(tables, request, user).scopes] == [owner_ids]
    else:
        with pytest.raises(CallError, match="not found"):
            select(tables, request, user)


def test_any_node_can_have_logs_from_before_the_manager_started() -> None:
    tables = Tables()
    tables.put(service("s1", "web", created_at_ns=10 * HOUR_NS))
    tables.put(node("up"))
    tables.put(node("joined-later", created_at_ns=30 * HOUR_NS))
    tables.put(node("down-earlier", state=NodeState.DOWN, state_changed_at_ns=5 * HOUR_NS))
    tables.put(node("down", state=NodeState.DOWN, state_changed_at_ns=12 * HOUR_NS))
    for name, hour in (("gone-earlier", 5), ("gone", 14)):
        row = Revocation(
            id=f"worker/{name}", expires_at_ns=0, reason="", created_at_ns=hour * HOUR_NS
        )
        tables.put(row)
    locations = LogLocations(20 * HOUR_NS)

    def find(since_h: int) -> set[NodeId]:
        found = locations.find(tables, ["s1"], LogFilter(since_ns=since_h * HOUR_NS), 0)
        return {location.node_id for location in found if location.is_in_range}

    assert (find(0), find(13), find(21)) == ({"up", "down", "gone"}, {"up", "gone"}, set())
