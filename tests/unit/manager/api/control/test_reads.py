"""Tests for looking objects up by reference, and for service and task views."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import NodeId, ServiceId, StackId, replace
from skep.domain.messages.control import ListTasksRequest
from skep.domain.rows.nodes import Availability, Node, NodeState
from skep.domain.rows.objects import Object, Service, Task
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.service import Placement, Port, RunSpec, StackSpec, TaskSpec
from skep.errors import CallError, Code, Rejected
from skep.explain.state import problems
from skep.manager.api.control.core.task_lists import list_tasks
from skep.manager.database.store.core.tables import Tables
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.resources.core.status import service_view
from tests.unit.manager.api.control.memorystore import MemoryStore
from tests.unit.manager.build import node, service, service_spec, task

# ---------------------------------------------------------------------------------- lookup


LOOKUPS = [
    (Node, "n1", "n1"),
    (Service, "s1", "s1"),
    (Service, "web", "s1"),
    (Service, "abc", "abcdef"),
    (Service, "db", "stacked"),
    (Task, "t1", "t1"),
    (Task, "web.2", "t2"),
    (Task, "shop_db.1", "t3"),
    (Task, "db.1", "t3"),
]


def populated_tables() -> Tables:
    store = MemoryStore(
        node(),
        service("s1", "web"),
        service("abcdef", "other"),
        service("stacked", "shop_db", stack_id="x"),
        service("abx", "shop_one", stack_id="x"),
        service("aby", "mall_one", stack_id="y"),
        task("t1", TaskState.RUNNING),
        task("t2", slot=2),
        task("t2old", TaskState.FAILED, DesiredState.SHUTDOWN, slot=2),
        task("t3", service_id=ServiceId("stacked"), service_name="shop_db"),
    )
    return store.tables


@pytest.mark.parametrize(("kind", "ref", "id_"), LOOKUPS)
def test_find_by_name_id_or_prefix(kind: type[Object], ref: str, id_: str) -> None:
    assert find(populated_tables(), kind, ref, any_prefix=True).id == id_


@pytest.mark.parametrize(
    ("kind", "ref", "code", "text"),
    [
        (Service, "abc", Code.NOT_FOUND, "an ID prefix must have at least 12 characters"),
        (Service, "one", Code.INVALID_ARGUMENT, "service 'one' is ambiguous: it matches"),
        (Task, "t", Code.NOT_FOUND, "task 't' not found"),
        (Node, "n9", Code.NOT_FOUND, "node 'n9' not found"),
        (Task, "web.9", Code.NOT_FOUND, "task 'web.9' not found"),
        (Stack, "", Code.INVALID_ARGUMENT, "name or ID is required"),
    ],
)
def test_find_reports_ambiguous_and_missing_objects(
    kind: type[Object], ref: str, code: Code, text: str
) -> None:
    with pytest.raises(CallError, match=text) as caught:
        find(populated_tables(), kind, ref)
    assert caught.value.code is code


# ------------------------------------------------------------------------------------ views


def running_task(id_: str, slot: int, **changes: Any) -> Task:
    return task(id_, TaskState.RUNNING, slot=slot, **{"node_id": NodeId("n1"), **changes})


SERVICE = service(spec=service_spec(replicas=2), ports=())


def view(*tasks: Task, row: Service = SERVICE, host: Node | None = None) -> tuple[int, bool]:
    store = MemoryStore(host or node(), row, *tasks)
    status = service_view(store.tables, row)
    return status.running, status.is_converged


def test_service_converges_when_all_tasks_are_healthy() -> None:
    a, b = running_task("a", 1), running_task("b", 2)
    assert view(a, b) == (2, True)
    assert view(a) == (1, False)
    unhealthy = replace(b, status=replace(b.status, is_healthy=False))
    assert view(a, unhealthy) == (1, False)
    assert view(a, b, running_task("old", 3, desired_state=DesiredState.SHUTDOWN)) == (2, False)
    failed = replace(task("old", TaskState.FAILED, DesiredState.SHUTDOWN), node_id=NodeId("n1"))
    assert view(a, b, failed) == (2, True)
    # A task on a lost node does not block convergence.
    assert view(
        a, b, running_task("lost", 3, node_id=NodeId("n9"), desired_state=DesiredState.SHUTDOWN)
    ) == (
        2,
        True,
    )


def test_service_is_not_converged_while_changes_are_pending() -> None:
    tasks = running_task("a", 1), running_task("b", 2)
    for row in (
        replace(SERVICE, task_revision=2),
        replace(SERVICE, ports=None),
        replace(SERVICE, is_removing=True),
        replace(SERVICE, spec=replace(SERVICE.spec, replicas=3)),
        replace(SERVICE, spec=replace(SERVICE.spec, replicas=1)),
        replace(
            SERVICE,
            spec=replace(
                SERVICE.spec,
                task=TaskSpec(
                    run=RunSpec(command=("serve",)),
                    placement=Placement(constraints=("node.labels.disk == ssd",)),
                ),
            ),
        ),
    ):
        assert view(*tasks, row=row)[1] is False, row
    for host in (
        node(availability=Availability.DRAIN),
        node(state=NodeState.DOWN),
    ):
        assert view(*tasks, host=host)[1] is False, host


PORT_CASES = [
    (None, (), False),
    ((), (), True),
    ((Port(target=80, published=1),), (Port(target=80, published=1),), True),
    ((Port(target=80, published=30000),), (Port(target=80),), True),
    ((Port(target=80),), (Port(target=80),), False),
    ((Port(target=80, published=1),), (Port(target=80, published=2),), False),
    ((Port(target=80, published=1),), (Port(target=81, published=1),), False),
    ((Port(target=80, published=1),), (), False),
    ((), (Port(target=80),), False),
]


@pytest.mark.parametrize(("has", "asked", "is_there"), PORT_CASES)
def test_service_converges_only_with_exactly_the_requested_ports(
    has: tuple[Port, ...] | None, asked: tuple[Port, ...], is_there: bool
) -> None:
    row = service(spec=service_spec(replicas=0, ports=asked), ports=has)
    assert view(row=row)[1] is is_there


def test_problems_show_latest_error_of_each_unhealthy_slot() -> None:
    def failed(id_: str, slot: int, error: str, at: int) -> Task:
        row = task(id_, TaskState.FAILED, DesiredState.SHUTDOWN, slot=slot)
        return replace(row, status=replace(row.status, error=error), created_at_ns=at)

    store = MemoryStore(
        node(),
        SERVICE,
        failed("a", 1, "exit 1", 1),
        running_task("b", 1, created_at_ns=2),
        failed("c", 2, "exit 2", 3),
        failed("d", 2, "exit 3", 4),
        task("e", TaskState.PENDING, slot=2, created_at_ns=5),
    )
    assert problems(service_view(store.tables, SERVICE)) == ("web.2: exit 3",)


def test_task_pages_add_up_to_full_list() -> None:
    services = [service(f"s{number}", f"s{number}") for number in range(3)]
    tasks = [
        running_task(f"{owner.id}.{slot}", slot, service_id=owner.id, service_name=owner.name)
        for owner in services
        for slot in range(1, 5)
    ]
    store = MemoryStore(node(), *services, *tasks)
    for size in (1, 3, 4, 5, 11, 12, 13):
        listed, token = [], ""
        while True:
            request = ListTasksRequest(page_size=size, page_token=token)
            page = list_tasks(store.tables, request, version=1)
            listed += [row.id for row in page.tasks]
            if not (token := page.next_page_token):
                break
            assert len(page.tasks) == size
        assert listed == [row.id for row in tasks]
    for request in (ListTasksRequest(page_size=-1), ListTasksRequest(page_token="s1/1")):
        with pytest.raises(Rejected, match="page_"):
            list_tasks(store.tables, request, version=1)


def test_tasks_are_sorted_by_service_slot_and_newest_first() -> None:
    rows = [
        task("old", TaskState.FAILED, DesiredState.SHUTDOWN, slot=1),
        running_task("new", 1),
        running_task("stopping", 2, desired_state=DesiredState.SHUTDOWN),
        task("db", service_id=ServiceId("s2"), service_name="db"),
    ]
    store = MemoryStore(
        node(),
        service(),
        service("s2", "db", stack_id="k"),
        Stack(
            id=StackId("k"),
            name="shop",
            spec=StackSpec(name="shop"),
        ),
        *rows,
    )

    def list_ids(**request: Any) -> list[str]:
        response = list_tasks(store.tables, ListTasksRequest(**request), version=1)
        return [row.id for row in response.tasks]

    assert list_ids() == ["db", "new", "stopping"]
    assert list_ids(all=True) == ["db", "new", "old", "stopping"]
    assert list_ids(service="web") == ["new", "stopping"]
    assert list_ids(node="n1") == ["new", "stopping"]
    assert list_ids(stack="shop") == ["db"]
