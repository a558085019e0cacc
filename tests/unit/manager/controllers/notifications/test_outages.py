"""Every front end shows a node's outages and the tasks of unknown health."""

from __future__ import annotations

import pytest

from skep.domain.base import ClusterId, replace
from skep.domain.messages.session import SESSION_FORMAT, RegisterRequest
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Task
from skep.domain.rows.outages import AGENT, NETPROXY, NodeOutage, OutageStage
from skep.manager.api.dockerapi.core.tasks import task_object
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.dispatcher.core.nodes import register
from skep.manager.orchestration.dispatcher.core.outages import record_outages
from skep.ui.core import viewmodels
from tests.support.inbox import Inbox
from tests.support.inprocess.shell import Shell
from tests.unit.manager.controllers.notifications.expectations import expect

CREATE = "service create --name web --publish 8080:80 --constraint node.hostname==w1 -- serve"


def set_outage(shell: Shell, component: str, stage: OutageStage) -> None:
    outage = NodeOutage(component=component, stage=stage, reason="it hangs")
    shell.cluster.put(shell.cluster.node("w1"), outages=(outage,))


def read(shell: Shell, line: str) -> str:
    shell.skep(line)
    return shell.out + shell.err


def test_outage_is_shown_once_confirmed_and_notifies_once_it_lasts(
    shell: Shell, inbox: Inbox
) -> None:
    shell.skep(CREATE)
    set_outage(shell, NETPROXY, OutageStage.BRIEF)
    assert "navailable" not in read(shell, "node ls") + read(shell, "service ls")
    set_outage(shell, NETPROXY, OutageStage.CONFIRMED)
    for line in ("node ls", "node inspect w1 --pretty", "why service/web", "service ls"):
        assert "is unavailable (it hangs)" in read(shell, line), line
    assert "Degraded" in shell.out
    assert viewmodels.build_node(shell.cluster.node("w1"), None).outage == "netproxy unavailable"
    expect(shell, inbox, 50)
    set_outage(shell, NETPROXY, OutageStage.LASTING)
    expect(shell, inbox, 20, "Node w1: netproxy unavailable")
    shell.cluster.put(shell.cluster.node("w1"), outages=())
    expect(shell, inbox, 40, "All components of node w1 work again")


def test_unknown_health_is_degraded_but_stops_nothing(shell: Shell, inbox: Inbox) -> None:
    shell.skep(CREATE)
    cluster, error = shell.cluster, "health check has not returned a result"
    task = cluster.report(cluster.task("web.1"), is_health_unknown=True, check_error=error)
    for line, text in {
        "service ls": f"Degraded: web.1: health unknown: {error}",
        "service ps web": "Running (health unknown)",
        "why service/web": "receives traffic only if no task is healthy",
    }.items():
        assert text in read(shell, line), line
    assert viewmodels.display_state(task) == "unknown"
    status = task_object(cluster.tables, task)["Status"]
    assert (status["State"], status["Err"]) == ("running", f"health unknown: {error}")
    expect(shell, inbox, 80, "The health of service web is unknown")
    assert [row.id for row in cluster.tasks("web") if row.is_wanted] == [task.id]


def test_tasks_on_an_unresponsive_node_are_degraded(shell: Shell) -> None:
    shell.skep(CREATE)
    shell.skep("cluster update --node-timeout 10m")
    shell.cluster.kill_node("w1", wait=False)
    shell.cluster.advance(10)
    assert "Degraded: web.1: health unknown: node w1 is unresponsive" in read(shell, "service ls")


@pytest.mark.parametrize(("reporter", "is_marked"), [("w1", True), ("w2", False)])
def test_stalled_agent_marks_only_its_tasks(shell: Shell, reporter: str, is_marked: bool) -> None:
    shell.skep(CREATE)
    task, node = shell.cluster.task("web.1"), shell.cluster.node(reporter)
    tx = Transaction(shell.cluster.tables, 1)
    record_outages(tx, node.id, [NodeOutage(component=AGENT, stale_task_ids=(task.id,))])
    assert (tx.get(Task, task.id) or task).status.is_health_unknown is is_marked
    record_outages(tx, node.id, [])
    assert (tx.get(Task, task.id) or task).status == task.status


def test_agent_that_restarts_during_an_outage_keeps_its_engine_and_stage(shell: Shell) -> None:
    shell.skep("node ls")
    node, tx = shell.cluster.node("w1"), Transaction(shell.cluster.tables, 1)
    known = (("docker", "28.0"), ("engine.labels.disk", "ssd"))
    for engines, attributes, stage in (
        (("docker",), known, OutageStage.LASTING),
        ((), (("docker", "cannot start containers"),), OutageStage.BRIEF),
    ):
        request = RegisterRequest(
            format=SESSION_FORMAT,
            cluster_id=ClusterId(""),
            node_id=node.id,
            name=node.name,
            role=node.role,
            description=replace(node.description, engines=engines, attributes=attributes),
        )
        register(tx, request)
        reported = [NodeOutage(component="docker", stage=stage), NodeOutage(component="other")]
        record_outages(tx, node.id, reported)
    node = tx.get(Node, node.id) or node
    assert node.description.engines == ("docker",)
    assert set(known) <= set(node.description.attributes)
    assert node.outages == (NodeOutage(component="docker", stage=OutageStage.LASTING),)
