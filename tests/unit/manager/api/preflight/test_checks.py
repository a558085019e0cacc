"""Which ports are checked for a candidate, and which failures reject it."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from skep.domain.base import NodeId, replace
from skep.domain.mesh import MeshLocation
from skep.domain.messages.preflight import (
    ExchangeResult,
    NodeExchange,
    PortCheck,
    PortPurpose,
    ProbeArrival,
)
from skep.domain.rows.nodes import Node, NodeState, OverlayPorts, parse_overlay_ports
from skep.domain.rows.pool import POOL_ID, Brick, StoragePool
from skep.errors import CallError, Rejected
from skep.manager.api.preflight.core.plan import (
    Candidate,
    assign_peers,
    check_target,
    plan_checks,
    read_overlay_ports,
    sanitize_result,
)
from skep.manager.api.preflight.core.verdict import Findings, Subject, evaluate
from skep.manager.database.raft.core.members import Member
from skep.manager.database.store.core.tables import Tables
from skep.manager.workloads.resources.core.storage import check_storage_site
from tests.unit.manager.build import node

ADDRESS = "10.0.0.99"
WORKER = Candidate(NodeId("new"), ADDRESS)
MANAGER = Candidate(NodeId("new"), ADDRESS, ADDRESS)
MEMBERS = (Member(1, "10.0.0.1:7411", True, "n1", "n1", "10.0.0.1:7410"),)


def cluster(count: int = 3, location: MeshLocation | None = None) -> Tables:
    """Return a cluster in which n1 is the manager."""
    tables = Tables()
    for number in range(1, count + 1):
        row = node(f"n{number}", control_address="10.0.0.1:7410" if number == 1 else "")
        description = replace(
            row.description, address=f"10.0.0.{number}", plane="kernel", mesh=location
        )
        tables.put(replace(row, description=description))
    return tables


def run_checks(
    is_blocked: Callable[[PortCheck], bool],
    candidate: Candidate = WORKER,
    responding: tuple[str, ...] = ("n1", "n2", "n3"),
    source: str = ADDRESS,
    nat_address: str = "",
) -> Findings:
    checks = plan_checks(cluster(location=candidate.location), MEMBERS, candidate)
    result = ExchangeResult(
        arrivals=tuple(
            ProbeArrival(number=check.number, source=source)
            for check in checks
            if not is_blocked(check)
        )
    )
    peers = [NodeExchange(node_id=NodeId(name), result=result) for name in responding]
    is_mesh = candidate.location is not None
    subject = Subject("new", ADDRESS, is_mesh, bool(candidate.advertised), nat_address)
    return evaluate(subject, checks, result, peers)


def test_open_network_has_no_findings() -> None:
    assert run_checks(lambda check: False, MANAGER) == Findings()


@pytest.mark.parametrize("is_inbound", [False, True])
@pytest.mark.parametrize("purpose", PortPurpose)
def test_only_required_ports_reject(purpose: PortPurpose, is_inbound: bool) -> None:
    findings = run_checks(lambda c: (c.purpose, c.is_inbound) == (purpose, is_inbound), MANAGER)
    is_required = purpose in (PortPurpose.VXLAN, PortPurpose.CONTROL, PortPurpose.RAFT)
    assert (len(findings.errors), len(findings.warnings)) == (is_required, not is_required)


@pytest.mark.parametrize("candidate", [WORKER, MANAGER])
def test_one_broken_or_lying_worker_does_not_reject(candidate: Candidate) -> None:
    findings = run_checks(lambda check: check.peer_name == "n2", candidate)
    assert not findings.errors
    assert findings.warnings
    assert all("n2" in warning for warning in findings.warnings)


def test_peers_that_do_not_take_part_are_skipped_visibly() -> None:
    findings = run_checks(lambda check: check.needs_peer, responding=())
    assert not findings.errors
    assert "skipped the connectivity checks with n1, n2, n3" in findings.warnings[0]


def test_nat_is_rejected_only_without_a_mesh() -> None:
    nat = "203.0.113.5"
    for findings in (
        run_checks(lambda check: check.is_inbound, source=nat),
        run_checks(lambda check: check.needs_peer, responding=(), nat_address=nat),
    ):
        assert [error.partition(":")[0] for error in findings.errors] == [
            "this machine is behind NAT"
        ]
    # Only the control connection is translated, as with a separate --data-path-addr.
    assert run_checks(lambda check: False, nat_address=nat) == Findings()
    home = Candidate(NodeId("new"), ADDRESS, location=MeshLocation())
    assert run_checks(lambda check: check.is_inbound, home, source=nat) == Findings()
    assert run_checks(lambda check: check.needs_reply, home).errors


def test_peers_are_bounded_and_responsive() -> None:
    tables = cluster(90)
    names = {check.peer_name for check in plan_checks(tables, MEMBERS, WORKER)}
    assert len(names) == 4
    assert "n1" in names
    for row in list(tables.all(Node))[1:]:
        tables.put(replace(row, state=NodeState.DOWN))
    assert {check.peer_name for check in plan_checks(tables, MEMBERS, WORKER)} == {"n1"}


@pytest.mark.parametrize(
    "address",
    ["127.0.0.1", "169.254.169.254", "224.0.0.1", "0.0.0.0", "::ffff:127.0.0.1", "example.com"],
)
def test_peers_send_nothing_to_special_addresses(address: str) -> None:
    with pytest.raises(Rejected):
        check_target(address, "address")


def test_mesh_requires_a_common_address_family() -> None:
    candidate = Candidate(NodeId("new"), "2001:db8::9", location=MeshLocation())
    with pytest.raises(CallError, match="only an IPv6 address, but manager n1 has none"):
        plan_checks(cluster(1, MeshLocation()), MEMBERS, candidate)
    dual_stack = cluster(1, MeshLocation(public_addresses=("[2001:db8::1]",)))
    assert {check.host for check in plan_checks(dual_stack, MEMBERS, candidate)} == {"2001:db8::1"}


def test_shared_storage_requires_the_same_site() -> None:
    tables = cluster(1, MeshLocation(site="office"))
    check_storage_site(tables, ADDRESS, MeshLocation())
    brick = Brick(node_id=NodeId("n1"), address="10.0.0.1")
    tables.put(StoragePool(id=POOL_ID, serial=1, bricks=(brick,)))
    check_storage_site(tables, ADDRESS, MeshLocation(site="office"))
    with pytest.raises(CallError, match="join with --site office"):
        check_storage_site(tables, ADDRESS, MeshLocation(site="home"))


def test_overlay_ports_survive_as_attributes() -> None:
    ports = OverlayPorts(4790, 51821)
    assert parse_overlay_ports(ports.attributes) == ports
    assert parse_overlay_ports(OverlayPorts(0, 70000).attributes) == OverlayPorts()


def test_ports_come_from_a_manager_that_reports_them() -> None:
    tables, ports = cluster(), OverlayPorts(wireguard=51821)
    second = tables.get(Node, "n2")
    assert second is not None
    description = replace(second.description, attributes=ports.attributes)
    tables.put(replace(second, description=description))
    assert read_overlay_ports(tables, MEMBERS) == OverlayPorts()
    members = (*MEMBERS, Member(2, "10.0.0.2:7411", True, "n2", "n2", "10.0.0.2:7410"))
    assert read_overlay_ports(tables, members) == ports


def test_result_of_a_peer_is_bounded_by_its_checks() -> None:
    exchange = assign_peers(cluster(), plan_checks(cluster(), MEMBERS, WORKER), "token")[0].exchange
    assert exchange is not None
    first, second, *_ = exchange.checks
    valid = ProbeArrival(number=first.number, source=ADDRESS)
    invalid = (ProbeArrival(number=999), ProbeArrival(number=second.number, source="x" * 999))
    reported = ExchangeResult(arrivals=(valid, *invalid) * 9, taken_ports=(1, first.port) * 9)
    expected = ExchangeResult(arrivals=(valid,), taken_ports=(first.port,))
    assert sanitize_result(reported, exchange) == expected
