"""Attribution of netproxy errors to services."""

from __future__ import annotations

from collections.abc import Mapping

from skep.domain.base import NodeId
from skep.domain.messages.managers import NetproxyProgress
from skep.domain.messages.netproxy_errors import (
    NetproxyError,
    all_ports_error,
    node_error,
    port_error,
)
from skep.domain.rows.objects import Service
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import Port, PortMode
from skep.explain.state import problem_text
from skep.manager.database.store.core.command import Database
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.dispatcher.core.netproxies import SILENT_GRACE_S, NetproxyTracker
from skep.manager.orchestration.dispatcher.core.port_problems import SILENT, port_problems
from tests.unit.manager.build import node, service, service_spec, task

N1, N2, M1 = NodeId("n1"), NodeId("n2"), NodeId("m1")
WEB = service(spec=service_spec(ports=(Port(target=80, published=80),)))
HOSTED = service(
    "s2", "hosted", spec=service_spec("hosted", ports=(Port(target=80, mode=PortMode.HOST),))
)
PLAIN = service("s3", "plain")


def problems(
    subject: Service, errors: Mapping[NodeId, tuple[NetproxyError, ...]], now: float = 1.0
) -> tuple[str, ...]:
    """Return a service's problems after netproxies have reported `errors` at time 1.0."""
    tx = Transaction(Database().tables, 1)
    for row in (WEB, HOSTED, PLAIN, node("n1"), node("n2")):
        tx.create(row)
    tx.create(task("t2", TaskState.RUNNING, service_id=HOSTED.id, node_id=N2))
    tracker = NetproxyTracker(0.0)
    reports = [
        NetproxyProgress(node_id=node_id, version=7, errors=messages)
        for node_id, messages in errors.items()
    ]
    tracker.reported(1.0, M1, None, tuple(reports), 7)
    reported = port_problems(tx, tracker, now, subject.name, [N1, N2])
    return tuple(str(problem_text(problem)) for problem in reported)


def test_port_error_on_one_node_is_attributed_to_its_service() -> None:
    errors = {N1: (port_error("web", 80, "taken"),), N2: ()}
    assert problems(WEB, errors) == ("n1: port 80: taken",)
    assert problems(PLAIN, errors) == problems(HOSTED, errors) == ()


def test_error_for_all_ports_is_attributed_to_each_service_publishing_on_that_node() -> None:
    errors = {N1: (all_ports_error("no rules"), node_error("encrypted networks: no key")), N2: ()}
    assert problems(WEB, errors) == ("n1: no rules",)
    # Host-mode ports are open only on nodes with a task.
    assert problems(HOSTED, errors) == ()
    assert problems(HOSTED, {N2: (all_ports_error("no rules"),)}) == ("n2: no rules",)
    assert problems(PLAIN, errors) == ()


def test_missing_netproxy_is_reported_after_grace_period() -> None:
    assert problems(WEB, {N1: ()}) == ()
    assert problems(WEB, {N1: ()}, SILENT_GRACE_S + 0.5) == (f"n2: {SILENT.message}",)
    assert problems(PLAIN, {N1: ()}, SILENT_GRACE_S + 0.5) == ()
