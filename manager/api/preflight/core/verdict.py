"""Turns the results of connectivity checks into errors and warnings.

A port is an error only if the candidate needs it, and it fails with every peer that counts. If it
works with one peer, the fault is more likely on the other peers, which must not keep this machine
out. A single worker's report can therefore never reject a candidate that a manager reaches.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from skep.domain import mesh
from skep.domain.address import CONTROL_PORT, RAFT_PORT, is_plain_ip
from skep.domain.messages.preflight import (
    ExchangeResult,
    NodeExchange,
    PortCheck,
    PortPurpose,
    ProbeArrival,
)
from skep.errors import ErrorKind, OperationError
from skep.explain.text import join_names

SHOWN_LIMIT = 5

_CONSEQUENCES = {
    PortPurpose.VXLAN: "tasks on these machines cannot reach each other",
    PortPurpose.WIREGUARD: "encrypted networks will not work between these machines",
    PortPurpose.CONTROL: "a node cannot use a manager that it cannot reach",
    PortPurpose.RAFT: "these managers cannot replicate the database to each other",
    PortPurpose.IMAGES: "these machines cannot exchange images, backups or volumes",
    PortPurpose.LIVENESS: "metrics are unavailable, and a live machine may be considered dead",
}


@dataclass
class Findings:
    """The outcome of preflight checks. Each message names the problem and its remedy."""

    errors: list[str] = field(default_factory=list)
    """Problems that make the node unusable."""
    warnings: list[str] = field(default_factory=list)

    def add(self, message: str, *, is_error: bool) -> None:
        """Record an error or a warning."""
        (self.errors if is_error else self.warnings).append(message)

    def raise_errors(self) -> None:
        """Raise an OperationError with all errors, if there are any."""
        if self.errors:
            first, *others = dict.fromkeys(self.errors)
            raise OperationError(first, ErrorKind.REFUSED, others=tuple(others))


@dataclass(frozen=True, slots=True)
class Subject:
    """The candidate, as far as the messages depend on it."""

    label: str
    """What to call it, such as "this machine" or "w1"."""
    address: str
    is_mesh: bool = False
    is_manager: bool = False
    nat_address: str = ""
    """The address from which the managers see its connections, if that is not its own."""
    full_size_bytes: int = 0
    """The size of its large probes, or 0 if it sent none."""


def format_names(names: Iterable[str]) -> str:
    """Return a short list of distinct names."""
    return join_names(list(dict.fromkeys(names)), SHOWN_LIMIT)


def evaluate(
    subject: Subject,
    checks: Sequence[PortCheck],
    own: ExchangeResult,
    peers: Sequence[NodeExchange],
) -> Findings:
    """Evaluate the checks, given the results of the candidate and of the peers that responded."""
    results = {peer.node_id: peer.result for peer in peers if peer.result is not None}
    findings = Findings()
    arrivals: dict[PortCheck, ProbeArrival | None] = {}
    for check in checks:
        is_unbound = check.is_inbound and not check.purpose.is_udp
        if is_unbound and check.local_port in own.taken_ports:
            continue
        if check.needs_peer and check.peer_id not in results:
            continue
        is_remote = check.purpose.is_udp and not check.is_inbound
        arrival = _find(results[check.peer_id] if is_remote else own, check)
        arrivals[check] = None if check.needs_reply and not _find(own, check) else arrival
    if nat_address := _find_nat(subject, arrivals):
        findings.errors.append(describe_nat(subject.address, nat_address))
        return findings
    for purpose in PortPurpose:
        _evaluate_port(
            subject, {c: a for c, a in arrivals.items() if c.purpose is purpose}, findings
        )
    _evaluate_size(subject, arrivals, findings)
    silent = [c.peer_name for c in checks if c.needs_peer and c.peer_id not in results]
    if silent:
        findings.warnings.append(
            f"skipped the connectivity checks with {format_names(silent)}, where netproxy is not "
            "responding; run 'skep network doctor' on a manager later"
        )
    return findings


def describe_nat(address: str, nat_address: str) -> str:
    """Return the error for a machine behind NAT in a cluster without a mesh."""
    return (
        f"this machine is behind NAT: its address is {address}, but the cluster sees it as "
        f"{nat_address}, so traffic between tasks would not reach it. Only a cluster that was "
        "created with 'skep init --mesh' supports NAT; otherwise, connect the machines with a VPN, "
        "and join using a manager's VPN address"
    )


def describe_down_nodes(names: Sequence[str]) -> str:
    """Return the warning for nodes that are down."""
    return (
        f"skipped the connectivity checks with nodes that are down: {format_names(names)}; run "
        "'skep network doctor' on a manager when they are back"
    )


def _find(result: ExchangeResult, check: PortCheck) -> ProbeArrival | None:
    return next((arrival for arrival in result.arrivals if arrival.number == check.number), None)


def _find_nat(subject: Subject, arrivals: dict[PortCheck, ProbeArrival | None]) -> str:
    """Return the address of a NAT that makes the candidate unusable, or "" if there is none."""
    if subject.is_mesh:
        return ""
    vxlan = {c: a for c, a in arrivals.items() if c.purpose is PortPurpose.VXLAN}
    sources = [a.source for c, a in vxlan.items() if a and not c.is_inbound]
    if subject.address in sources:
        return ""
    if translated := next(filter(is_plain_ip, sources), ""):
        return translated
    return "" if any(vxlan.values()) else subject.nat_address


def _evaluate_port(
    subject: Subject, arrivals: dict[PortCheck, ProbeArrival | None], findings: Findings
) -> None:
    for is_inbound in (True, False):
        checks = [check for check in arrivals if check.is_inbound == is_inbound]
        failed = [check for check in checks if arrivals[check] is None]
        if failed:
            is_error = _is_required(subject, failed[0]) and _all_fail(checks, failed)
            findings.add(_describe_failure(subject, failed), is_error=is_error)


def _is_required(subject: Subject, check: PortCheck) -> bool:
    tunnel = PortPurpose.WIREGUARD if subject.is_mesh else PortPurpose.VXLAN
    return check.purpose in (tunnel, PortPurpose.CONTROL, PortPurpose.RAFT)


def _all_fail(checks: Sequence[PortCheck], failed: Sequence[PortCheck]) -> bool:
    """Return whether all peers that count have failed.

    VXLAN connects equals. All other required ports are useless unless they work with a manager.
    """
    managers = [check for check in checks if check.is_manager]
    counted = checks if checks[0].purpose is PortPurpose.VXLAN else managers
    return bool(counted) and all(check in failed for check in counted)


def _describe_failure(subject: Subject, failed: Sequence[PortCheck]) -> str:
    check = failed[0]
    port = f"{'UDP' if check.purpose.is_udp else 'TCP'} port {check.port}"
    if check.is_inbound:
        names = format_names(check.peer_name for check in failed)
        problem = f"{names} cannot reach {subject.label} at {check.host} on {port}"
    else:
        names = format_names(f"{check.peer_name} ({check.host})" for check in failed)
        problem = f"{subject.label} cannot reach {names} on {port}"
    consequence = _CONSEQUENCES[check.purpose]
    if subject.is_mesh and check.purpose is PortPurpose.WIREGUARD:
        consequence = _CONSEQUENCES[PortPurpose.VXLAN]
    return f"{problem}, so {consequence}; {_remedy(subject, check)}"


def _remedy(subject: Subject, check: PortCheck) -> str:
    firewalls = "open the port in the firewalls of both machines and of their provider"
    if not check.needs_peer:
        return f"check that Skep is running there, and {firewalls}"
    if not check.is_inbound or not subject.is_mesh:
        return firewalls
    if subject.is_manager:
        return (
            f"{firewalls}. A manager behind NAT must join with --public-addr, and its router must "
            f"forward TCP ports {CONTROL_PORT} and {RAFT_PORT} and the WireGuard port; otherwise, "
            "use the machine as a worker"
        )
    if check.host == subject.address and subject.nat_address:
        return f"{firewalls}, or omit --site if the machines do not share a network"
    return f"{firewalls} and forward it on any NAT router, or omit --public-addr and --site"


def _evaluate_size(
    subject: Subject, arrivals: dict[PortCheck, ProbeArrival | None], findings: Findings
) -> None:
    purpose = PortPurpose.WIREGUARD if subject.is_mesh else PortPurpose.VXLAN
    sizes = {
        check: arrival.is_full_size
        for check, arrival in arrivals.items()
        if arrival and check.purpose is purpose and not check.is_inbound
    }
    failed = [check for check, is_full_size in sizes.items() if not is_full_size]
    if not subject.full_size_bytes or not failed:
        return
    remedy = "lower the MTU of the machines' interfaces to that of the path"
    if subject.is_mesh:
        remedy = (
            "use a connection with a larger MTU, or run 'skep cluster update --mesh-mtu "
            f"{mesh.SAFE_MTU if subject.full_size_bytes > mesh.MIN_PATH_MTU else mesh.MIN_MTU}' "
            "on a manager"
        )
    findings.add(
        f"small packets from {subject.label} reach {format_names(c.peer_name for c in failed)}, "
        f"but packets of {subject.full_size_bytes} bytes do not, so large transfers between tasks "
        f"will stall; {remedy}",
        is_error=subject.is_mesh and _all_fail(list(sizes), failed),
    )
