"""The endpoints, ports and status of an owner, given the state of its dependents."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import SECOND_NS, NetworkId, TaskId, replace
from skep.domain.rows.listening import Listening, ListenPolicy
from skep.domain.rows.objects import Attachment, TaskStatus
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.service import HealthCheck, Port, ServiceSpec
from skep.explain.listening import describe_unused_ports
from skep.explain.services import DiagnosisInput, explain
from skep.explain.state import problems
from skep.explain.transitions import describe_task
from skep.listing.tasks import state_text
from skep.manager.controllers.routes.core.status import find_release, list_unavailable
from skep.manager.orchestration.dispatcher.core.dependencies import Dependencies
from skep.manager.orchestration.endpoints.core.projection import project_service
from skep.manager.orchestration.services import revisions
from skep.manager.orchestration.services.instances import are_instances_current
from skep.manager.orchestration.services.listening import find_policy, record_listening
from skep.manager.workloads.resources.core.status import service_view
from skep.ui.core.viewmodels import build_task
from tests.unit.manager.build import node
from tests.unit.manager.orchestration.services.groups import RUNNING, STARTING, Instance, build_spec

PORTS = (Port(target=80, published=80), Port(target=90, published=90))
VPN, APP = build_spec("vpn", ports=PORTS), build_spec("app", "vpn")


def with_check(spec: ServiceSpec) -> ServiceSpec:
    run = replace(spec.task.run, health=HealthCheck(test=("CMD", "true")))
    return replace(spec, task=replace(spec.task, run=run))


class Site(Instance):
    """An owner with published ports, and a task of it without dependents."""

    def __init__(self, owner: ServiceSpec = VPN, *dependents: ServiceSpec) -> None:
        super().__init__(owner, *dependents)
        self.write(replace(node(), id=self.NODE_ID))
        self.write(replace(self.store.service("vpn"), ports=PORTS))
        self.run("vpn", status=STARTING)
        attachment = Attachment(network_id=NetworkId("n"), address="10.0.0.2")
        self.change("vpn", status=RUNNING, attachments=(attachment,))

    def find_traffic(self) -> tuple[bool, bool]:
        """Return whether published ports, and whether the service's name, lead to the owner."""
        projected = project_service(self.store.service("vpn"), [self.get("vpn")], ())
        assert projected is not None
        return bool(projected.endpoints), bool(projected.reachable)

    def find_policy(self, id_: str) -> ListenPolicy | None:
        return find_policy(self.store.tables, self.get(id_))

    def report(self, id_: str, **fields: Any) -> None:
        self.change(id_, status=replace(RUNNING, **fields))
        self.store.transact(lambda tx: record_listening(tx, self.get(id_)))


def test_only_the_name_leads_to_an_owner_whose_dependent_is_starting() -> None:
    site = Site(VPN, APP)
    assert site.find_traffic() == (False, True)
    site.run("app", "vpn", status=replace(STARTING, is_ready=False))
    assert site.find_traffic() == (False, False)
    site.change("app", status=RUNNING)
    assert site.find_traffic() == (True, True)


@pytest.mark.parametrize(
    ("dependent", "serves"),
    [(APP, True), (with_check(build_spec("app", pid="vpn")), True), (with_check(APP), False)],
)
def test_the_only_replica_keeps_its_traffic_unless_that_skips_a_check(
    dependent: ServiceSpec, serves: bool
) -> None:
    site = Site(VPN, dependent)
    site.run("app", "vpn")
    serving = replace(site.get("vpn"), id="other")
    site.change("app", desired_state=DesiredState.SHUTDOWN)
    assert site.find_traffic() == (serves, True)
    projected = project_service(site.store.service("vpn"), [site.get("vpn"), serving], ())
    assert projected is not None
    assert [endpoint.task_id for endpoint in projected.endpoints] == ["other"]


def test_a_dependent_drains_the_clients_at_the_end_of_its_chain() -> None:
    site = Site(VPN, APP, build_spec("log", "app"), build_spec("debug", pid="vpn"))
    for name, owner in (("app", "vpn"), ("log", "app"), ("debug", "vpn")):
        site.run(name, owner)
    reader = Dependencies(site.store.tables)
    assignments = (reader.assignment(site.get(name)) for name in ("vpn", "app", "log", "debug"))
    assert [item and item.endpoint_task_id for item in assignments] == [None, "vpn", "vpn", None]


def test_members_without_a_check_wait_for_the_ports_that_were_open() -> None:
    site = Site(with_check(VPN), APP)
    site.run("app", "vpn")
    first = site.find_policy("app")
    assert site.find_policy("vpn") is None
    assert first is not None
    assert (first.ports, first.is_shared, first.is_required) == ((80, 90), True, False)
    site.report("app", listening=Listening.YES, open_ports=(90, 12345))
    later = replace(first, wait_ns=None, is_required=True, expected_ports=(90,))
    assert site.find_policy("app") == later
    site.add(build_spec("web", "vpn"))
    site.write(replace(site.store.service("web"), is_stopped=True))
    assert site.find_policy("app") == first


def test_an_owner_shares_its_ports_before_its_dependent_exists() -> None:
    site = Site()
    site.defer(APP)
    policy = site.find_policy("vpn")
    assert policy is not None
    assert policy.is_shared


def test_the_owner_is_warned_only_if_no_member_listens() -> None:
    site = Site(VPN, APP)

    def warn(name: str) -> str:
        return describe_unused_ports(service_view(site.store.tables, site.store.service(name)))

    site.report("vpn", listening=Listening.WAIVED)
    assert not warn("vpn")
    site.run("app", "vpn", status=replace(RUNNING, listening=Listening.WAIVED))
    assert (warn("vpn"), warn("app")) == ("not listening on port 80 or 90", "")
    site.report("app", listening=Listening.YES)
    assert not warn("vpn")


def test_the_status_of_an_owner_names_the_dependent_that_it_waits_for() -> None:
    site = Site(VPN, APP)
    service, waiting = site.store.service("vpn"), site.get("vpn")
    status = service_view(site.store.tables, service)
    assert (status.is_converged, status.running) == (False, 0)
    assert problems(status) == ("vpn.1: waiting for its dependent app",)
    assert state_text(waiting).startswith("Running (not ready)")
    assert service_view(site.store.tables, service, alone=True).is_converged
    site.run("app", "vpn")
    assert describe_task(waiting, site.get("vpn")) == ["ready"]
    assert service_view(site.store.tables, service).is_converged
    site.change("app", status=TaskStatus(state=TaskState.FAILED))
    assert not service_view(site.store.tables, service).is_converged


def test_a_dependent_names_the_owner_that_it_waits_for() -> None:
    site = Site(VPN, APP)
    site.change("vpn", status=TaskStatus(state=TaskState.FAILED))
    status = service_view(site.store.tables, site.store.service("app"))
    (finding,) = explain(DiagnosisInput(view=status, tasks=(), nodes=())).findings
    assert finding.message == "waiting for its owner vpn to become healthy"
    assert finding.advice.endswith("skep why service/vpn")
    site.run("vpn2")
    assert not service_view(site.store.tables, site.store.service("app")).problems


def test_a_stale_instance_is_detected_before_a_dependent_counts_as_drained() -> None:
    site = Site(VPN, APP)
    site.run("app", "vpn")
    assert are_instances_current(site.store.tables, (TaskId("vpn"),))
    stopping = replace(site.get("app"), desired_state=DesiredState.SHUTDOWN)
    site.store.transact(lambda tx: tx.update(stopping))
    assert not are_instances_current(site.store.tables, (TaskId("vpn"),))


def test_failing_routes_are_attributed_to_the_dependent_that_serves_them() -> None:
    site = Site(VPN, APP)
    tables, app = site.store.tables, site.store.service("app")
    assert list_unavailable(tables, site.store.service("vpn")) == ("app",)
    changed = replace(APP, task=replace(APP.task, run=replace(APP.task.run, image="app:2")))
    site.store.transact(lambda tx: revisions.change(tx, app, changed))
    release = find_release(tables, site.store.service("vpn"), SECOND_NS)
    assert release is not None
    assert release.services == ("app",)


def test_the_web_ui_shows_what_an_owner_waits_for() -> None:
    model = build_task(Site(VPN, APP).get("vpn"))
    assert (model.look, model.error) == ("unready", "waiting for its dependent app")
