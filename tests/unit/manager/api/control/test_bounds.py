"""Tests for API limits, and for past failures that service views ignore."""

from __future__ import annotations

import pytest

from skep.domain.base import replace
from skep.domain.checks.service import check_labels, check_service
from skep.domain.messages.control import UpdateNodeRequest
from skep.domain.options.constraints import is_met, parse_constraint
from skep.domain.options.types import MAX_DURATION_NS
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import IdempotencyRecord, TaskStatus
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.service import Resources, RestartPolicy, RunSpec, ServiceSpec, TaskSpec
from skep.errors import Rejected
from skep.manager.api.control.core.idempotency import run_once
from skep.manager.database.store.core.tables import Tables
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.resources.core.status import service_view
from tests.unit.manager.build import node, service, task

RUN = RunSpec(args=("true",))


@pytest.mark.parametrize("labels", [(("", "x"),), (("a b", "x"),), (("a", "\x1b[31m"),)])
def test_unprintable_label_is_rejected(labels: tuple[tuple[str, str], ...]) -> None:
    with pytest.raises(Rejected):
        check_labels(labels, "labels")


@pytest.mark.parametrize(
    ("spec", "field"),
    [
        (
            TaskSpec(
                run=RUN,
                limits=Resources(memory_bytes=1 << 30),
                reservations=Resources(memory_bytes=2 << 30),
            ),
            "spec.task.reservations.memory_bytes",
        ),
        (
            TaskSpec(run=RUN, restart=RestartPolicy(delay_ns=MAX_DURATION_NS + 1)),
            "spec.task.restart.delay_ns",
        ),
    ],
)
def test_out_of_range_values_are_rejected(spec: TaskSpec, field: str) -> None:
    with pytest.raises(Rejected) as caught:
        check_service(ServiceSpec(name="web", task=spec))
    assert caught.value.field == field


def test_node_ip_constraint_accepts_cidr() -> None:
    row = node()
    row = replace(row, description=replace(row.description, address="10.1.2.3"))
    assert is_met(parse_constraint("node.ip == 10.0.0.0/8"), row)
    assert not is_met(parse_constraint("node.ip != 10.0.0.0/8"), row)
    assert not is_met(parse_constraint("node.ip == 11.0.0.0/8"), row)


def test_request_id_cannot_be_reused_for_different_request() -> None:
    tx = Transaction(Tables(), 1)

    def send(ref: str) -> Node:
        request = UpdateNodeRequest(request_id="r", ref=ref)
        return run_once(tx, "m", request, Node, node)

    assert send("n1") == send("n1")
    with pytest.raises(Rejected, match="a different request"):
        send("n2")
    assert tx.get(IdempotencyRecord, "r") is not None


def test_failures_of_older_revisions_are_ignored() -> None:
    failed = TaskStatus(state=TaskState.FAILED, error="of old")
    old = task("t1", revision=1, status=failed, desired_state=DesiredState.SHUTDOWN)
    tables = Tables()
    tables.put(old)
    current = replace(service("s1"), task_revision=2)
    view = service_view(tables, current)
    assert (view.given_up, view.problems) == (0, ())
    view = service_view(tables, replace(current, task_revision=1))
    assert view.given_up == 1
    assert view.problems[0].text == "of old"


def test_failed_update_is_given_up_while_old_tasks_run() -> None:
    """With start-first, the old tasks keep running and nothing waits for the new ones any
    longer.
    """
    failed = TaskStatus(state=TaskState.FAILED, error="of new")
    tables = Tables()
    tables.put(task("t1", TaskState.RUNNING, revision=1, created_at_ns=1))
    new = task(
        "t2", revision=2, status=failed, created_at_ns=2, desired_state=DesiredState.SHUTDOWN
    )
    tables.put(new)
    current = replace(service("s1"), task_revision=2)
    assert service_view(tables, current).given_up == 1
    # A failed replacement for a task on a node that has recovered does not count as a failure.
    tables.put(replace(new, revision=1))
    assert service_view(tables, replace(current, task_revision=1)).given_up == 0
