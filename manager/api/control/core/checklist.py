"""Evaluates the production checklist for the CLI, the web UI and the Python client.

Each check yields its problems, most serious first, and ends with the item that applies if there are
none. docs/guides/running-in-production.md describes the checks.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import NamedTuple

from skep.domain import ingress
from skep.domain.address import is_public, parse_address
from skep.domain.base import SECOND_NS, lookup
from skep.domain.messages.checklist import ChecklistItem, ChecklistResult, ChecklistTopic
from skep.domain.messages.failover import FailoverEstimate, OutageRecovery
from skep.domain.messages.managers import ListManagersResponse, ManagerRole
from skep.domain.port_access import NONE
from skep.domain.ports import format_ranges
from skep.domain.principal import STACK_PREFIX
from skep.domain.protection import find_deployed_hazards
from skep.domain.public_ports import PublicPort, PublicPorts, iter_daemon_ports
from skep.domain.rows.authority import Authority
from skep.domain.rows.backups import Backup, BackupSeries, UncoveredData
from skep.domain.rows.git import GitSource
from skep.domain.rows.nodes import Availability, Node
from skep.domain.rows.notifications import HEARTBEAT, NotificationChannel
from skep.domain.rows.objects import Cluster, Network, Service, Task, Volume
from skep.domain.rows.users import UserRole
from skep.domain.spec.backups import DEFAULT_SCHEDULE, NODES_DESTINATION
from skep.domain.spec.routing import routing_of
from skep.explain.encryption import advise_replacement
from skep.explain.failover import describe_cause, describe_downtime
from skep.explain.node_removal import advise_removal
from skep.explain.public_ports import describe_public_ports, format_numbers
from skep.explain.text import format_utc, join_names, pluralize, printable
from skep.manager.api.control.core.failover import estimate_failover
from skep.manager.cluster.certificates.core.expiry import list_expirations
from skep.manager.database.store.core.authors import find_user
from skep.manager.database.store.core.tables import View
from skep.manager.operations.backups.core.catalog import is_of_earlier_volume, list_health
from skep.manager.operations.backups.core.coverage import Coverage
from skep.manager.operations.backups.core.settings import get_settings
from skep.manager.orchestration.port_access import read_port_access
from skep.manager.workloads.authorization.core.locks import Locks
from skep.manager.workloads.authorization.core.ownership import Owners

DAY_NS = 86_400 * SECOND_NS
MIN_MANAGERS = 3
# Allows for a weekly schedule.
MAX_BACKUP_AGE_DAYS = 8
# Restore tests are started manually, so one per quarter is what a small team can keep up.
MAX_VERIFICATION_AGE_DAYS = 90
# Allows for fencing with a short `stop-after`, but not with the default.
MAX_DOWNTIME_S = 60


class Evidence(NamedTuple):
    """What the checklist is evaluated from."""

    view: View
    raft: ListManagersResponse
    now_ns: int
    is_leader: bool
    is_admin: bool
    failover: FailoverEstimate | None = None
    """Set by `add_failover`."""

    @property
    def is_current(self) -> bool:
        """Whether `view` is up to date. A leader keeps its role for a while after a partition."""
        voters = [row for row in self.raft.managers if row.role is not ManagerRole.LEARNER]
        confirmed = sum(
            row.is_reachable and row.metrics is not None and row.metrics.term == self.raft.term
            for row in voters
        )
        return self.is_leader and confirmed > len(voters) // 2


class _Finding(NamedTuple):
    result: ChecklistResult
    message: str
    command: str = ""
    node: str = ""


def _passed(message: str) -> _Finding:
    return _Finding(ChecklistResult.PASSED, message)


def _failed(message: str, command: str, node: str = "") -> _Finding:
    return _Finding(ChecklistResult.FAILED, message, command, node)


def _unknown(message: str, command: str = "") -> _Finding:
    return _Finding(ChecklistResult.UNKNOWN, message, command)


_NO_LEADER = _unknown("no leader with a quorum is reachable")
_ADMINS_ONLY = _unknown("only admins can check this")


def add_failover(evidence: Evidence) -> Evidence:
    """Add the failover estimate, if the caller may read it and the view is up to date."""
    if not (evidence.is_current and evidence.is_admin):
        return evidence
    return evidence._replace(failover=estimate_failover(evidence.view, evidence.raft))


def evaluate_checklist(evidence: Evidence) -> tuple[ChecklistItem, ...]:
    """Return one item for each topic."""
    findings = {topic: _evaluate(topic, evidence) for topic in ChecklistTopic}
    return tuple(
        ChecklistItem(
            topic=topic, result=result, message=printable(message), command=command, node=node
        )
        for topic, (result, message, command, node) in findings.items()
    )


def _evaluate(topic: ChecklistTopic, evidence: Evidence) -> _Finding:
    if not evidence.is_current and topic not in _WITHOUT_LEADER:
        return _NO_LEADER
    if not evidence.is_admin and topic not in _FOR_ALL_USERS:
        return _ADMINS_ONLY
    return next(_CHECKS[topic](evidence))


def _check_managers(evidence: Evidence) -> Iterator[_Finding]:
    managers = evidence.raft.managers
    if down := [row for row in managers if not row.is_reachable]:
        problem = f"unreachable: {join_names([row.name for row in down])}"
        # A manager cannot be demoted without a quorum.
        if evidence.is_current and (node := evidence.view.get(Node, down[0].node_id)):
            removal = advise_removal(node).render()
            problem += f"; if {node.name} is gone for good, run '{removal}', or else restart it"
        yield _failed(problem, "systemctl restart skep-manager", down[0].name)
    if not evidence.is_current:
        yield _NO_LEADER
    count = sum(row.role is not ManagerRole.LEARNER for row in managers)
    if count < MIN_MANAGERS:
        problem = f"with {pluralize(count, 'voting manager')}, one failure stops all changes"
        yield _failed(problem, "skep join-token manager")
    if count % 2 == 0:
        problem = f"{count} managers tolerate no more failures than {count - 1}"
        yield _failed(problem, "skep node demote NODE")
    yield _passed(f"{count} voting managers are reachable")


def _check_nodes(evidence: Evidence) -> Iterator[_Finding]:
    nodes = [node for node in evidence.view.all(Node) if node.runs_tasks]
    count = sum(node.is_responsive and node.availability is Availability.ACTIVE for node in nodes)
    if count < 2:
        problem = f"with {pluralize(count, 'available node')}, tasks cannot be rescheduled"
        yield _failed(problem, "skep join-token worker" if len(nodes) < 2 else "skep node ls")
    yield _passed(f"{count} nodes accept tasks")


def _check_backups(evidence: Evidence) -> Iterator[_Finding]:
    view, settings = evidence.view, get_settings(evidence.view)
    if settings.is_paused:
        yield _failed("backups are paused after a restore", "skep cluster resume")
    if settings.policy is None:
        problem = "no policy backs up all volumes and the cluster's database"
        yield _failed(problem, f"skep backup policy --schedule '{DEFAULT_SCHEDULE}'")
    coverage, volumes = Coverage(view), sorted(view.all(Volume), key=lambda volume: volume.name)
    copies = [copy for volume in volumes for copy in coverage.list_copies(volume)]
    copies = [copy for copy in copies if not copy.spec.is_disabled]
    active = {(row.volume, row.node_name): row for row in view.all(BackupSeries) if row.policy}
    # The cluster's series has neither a volume nor a node.
    keys = [*((copy.volume.name, copy.node_name) for copy in copies), ("", "")]
    if missing := [key[0] or "the cluster" for key in keys if key not in active]:
        yield _failed(f"no backup yet of {join_names(missing)}", "skep backup run")
    series, latest = [active[key] for key in keys], _find_latest_backups(view)
    yield from _find_series_problems(evidence, series, latest)
    if not settings.is_key_saved:
        problem = "nobody has confirmed that the recovery key is saved outside the cluster"
        yield _failed(problem, "skep backup key --confirm")
    oldest_ns = max(evidence.now_ns - MAX_VERIFICATION_AGE_DAYS * DAY_NS, 0)
    if untested := [row for row in series if row.volume and row.verified_at_ns <= oldest_ns]:
        first, names = untested[0], sorted({row.display_name for row in untested})
        has_siblings = sum(row.volume == first.volume for row in active.values()) > 1
        selector = f" --backup {latest[first.id].id}" if has_siblings else ""
        problem = f"no successful restore test in {MAX_VERIFICATION_AGE_DAYS} days"
        command = f"skep backup verify {first.display_name}{selector}"
        yield _failed(f"{problem}: {join_names(names)}", command)
    saved = {row.volume_id for row in view.all(BackupSeries) if row.id in latest}
    for gap in _find_gaps(view, coverage, volumes, saved):
        name = " of ".join(filter(None, (gap.name, gap.service)))
        yield _failed(f"{name} is not backed up: {gap.reason}", "skep backup status")
    count = len({copy.volume.id for copy in copies})
    yield _passed(f"the cluster and {pluralize(count, 'volume')} have verified backups")


def _find_latest_backups(view: View) -> dict[str, Backup]:
    """Return the latest good backup of each series, unless it is of an earlier volume."""
    backups = sorted(view.all(Backup), key=lambda backup: backup.taken_at_ns)
    latest = {backup.series_id: backup for backup in backups if not backup.is_corrupt}
    return {key: row for key, row in latest.items() if not is_of_earlier_volume(view, row)}


def _find_gaps(
    view: View, coverage: Coverage, volumes: list[Volume], saved_ids: set[str]
) -> Iterator[UncoveredData]:
    """Yield the data that has no backup, except for that of services that opt out."""
    for volume in volumes:
        controlled = {copy.service.name for copy in coverage.list_copies(volume)}
        for gap in coverage.find_gaps(volume):
            if not gap.service:
                # An unused volume does not change, so a backup of any age is enough.
                if volume.id not in saved_ids and (volume.ledger.bound or volume.driver):
                    yield gap
            elif gap.service not in controlled and not _opts_out(view.named(Service, gap.service)):
                yield gap
    for service in view.all(Service):
        if not _opts_out(service):
            yield from coverage.find_gaps(service)


def _opts_out(service: Service | None) -> bool:
    return bool(service and service.spec.backup and service.spec.backup.is_disabled)


def _find_series_problems(
    evidence: Evidence, series: list[BackupSeries], latest: dict[str, Backup]
) -> Iterator[_Finding]:
    health = {row.series_id: row for row in list_health(evidence.view, evidence.now_ns)}
    for row in series:
        # The reason may quote a task, so it is left to `skep backup status`.
        if health[row.id].reason:
            yield _failed(f"the backups of {row.title} have a problem", "skep backup status")
    for row in series:
        if row.id not in latest:
            yield _failed(f"no backup yet of {row.title}", "skep backup run")
        elif evidence.now_ns - latest[row.id].taken_at_ns > MAX_BACKUP_AGE_DAYS * DAY_NS:
            problem = f"{row.title} was last backed up at {format_utc(latest[row.id].taken_at_ns)}"
            yield _failed(problem, "skep backup run")
    for row in series:
        problem = f"the backups of {row.title} do not survive losing the cluster"
        if row.policy and row.policy.destination == NODES_DESTINATION:
            yield _failed(problem, "skep backup policy --destination NAME")
        # The latest backup may predate a change of the policy.
        if latest[row.id].repository.destination == NODES_DESTINATION:
            yield _failed(problem, "skep backup run")


def _check_notifications(evidence: Evidence) -> Iterator[_Finding]:
    channels = sorted(evidence.view.all(NotificationChannel), key=lambda channel: channel.id)
    recipients = [channel for channel in channels if channel.kind != HEARTBEAT]
    if not recipients:
        yield _failed("nobody is notified when something fails", "skep notify add URL")
    if get_settings(evidence.view).is_paused:
        yield _failed("notifications are paused after a restore", "skep cluster resume")
    for channel in channels:
        if channel.error:
            problem = f"the last delivery to {channel.id} failed"
            yield _failed(problem, f"skep notify test {channel.id}")
    delivered = [channel.id for channel in recipients if channel.delivered_at_ns is not None]
    if not delivered:
        command = f"skep notify test {recipients[0].id}"
        yield _unknown("no channel has received a message yet", command)
    yield _passed(f"the last delivery to {join_names(delivered)} succeeded")


def _check_encryption(evidence: Evidence) -> Iterator[_Finding]:
    view = evidence.view
    if any(cluster.mesh_mtu for cluster in view.all(Cluster)):
        yield _passed("the mesh encrypts all traffic between nodes")
    nodes = [node for node in view.all(Node) if node.runs_tasks]
    addresses = {node.name: node.description.ip_address for node in nodes}
    public = sorted(name for name, address in addresses.items() if address and is_public(address))
    exposure = (
        f"traffic between tasks uses the public address of {join_names(public)} without a mesh, "
        "which is the default there for a new or restored cluster"
        if public
        else ""
    )
    if len(nodes) < 2:
        note = ", but this cluster has a public address and no mesh" if public else ""
        yield _passed(f"there is no task traffic between nodes{note}")
    tasks = (task for task in view.all(Task) if not task.is_terminal)
    used = {attachment.network_id for task in tasks for attachment in task.attachments}
    networks = (row for row in view.all(Network) if row.id in used and not row.is_ingress)
    if plain := sorted(
        (row for row in networks if not row.spec.is_encrypted), key=lambda row: row.name
    ):
        problem = f"tasks use unencrypted networks: {join_names([row.name for row in plain])}"
        problem = "; ".join(filter(None, (exposure, problem)))
        if plain[0].stack_id is not None:
            yield _failed(f"{problem}; {advise_replacement(plain[0], encrypt=True)}", "skep up")
        advice = f"move the services of {plain[0].name} to a new network"
        yield _failed(f"{problem}; {advice}", "skep network create --opt encrypted NAME")
    if exposure:
        problem = f"{exposure}; requests to published ports cross the internet unencrypted"
        yield _failed(problem, "skep init --restore BACKUP")
    yield _passed("tasks use no unencrypted network, except for published ports")


def _check_listeners(evidence: Evidence) -> Iterator[_Finding]:
    [cluster], subject = evidence.view.all(Cluster), "the web UI and the Docker API"
    if not cluster.listens_publicly:
        yield _passed(f"{subject} listen only on private addresses")
    names = [
        row.name
        for row in evidence.raft.managers
        if (row.metrics and row.metrics.has_public_address)
        or (row.control_address and is_public(parse_address(row.control_address)[0]))
    ]
    if not names:
        yield _passed("no manager listens on a public address")
    state = f"{subject} listen on the public address of {join_names(names)}"
    if cluster.public_listeners is None:
        advice = "to keep that, for example for webhooks, omit '=false'"
        problem = f"{state}, which is no longer the default; {advice}"
        yield _failed(problem, "skep cluster update --public-listeners=false")
    yield _passed(f"{state}, as an admin has requested")


def _check_https(evidence: Evidence) -> Iterator[_Finding]:
    view, enable = evidence.view, "skep ingress enable --certificates letsencrypt"
    services, router = tuple(view.all(Service)), view.named(Service, ingress.SERVICE_NAME)
    if router is None or not ingress.is_router(router.spec):
        if any(service.spec.routes for service in services):
            yield _failed("host names are not served until the ingress router is enabled", enable)
        yield _passed("the ingress router is not used")
        return
    if names := sorted(find_deployed_hazards(services)):
        problem = f"routes of {join_names(names)} are missing protection that their labels specify"
        yield _failed(f"{problem}; such routes can no longer be deployed", "skep ingress ls")
    certified = {row.name for row in list_expirations(view) if row.kind == "ingress"}
    if not (certified or lookup(router.spec.labels, ingress.ACME_SERVER)):
        yield _failed("the ingress router has no certificates, and does not request any", enable)
    hosts = {host for service in services for host in routing_of(service.spec).secured}
    missing = [host for host in hosts if certified.isdisjoint(ingress.list_subjects(host))]
    if missing:
        yield _failed(f"no certificate for {join_names(sorted(missing))}", "skep ingress ls")
    yield _passed("every HTTPS host has a certificate" if hosts else "no host uses HTTPS yet")


def _check_disks(evidence: Evidence) -> Iterator[_Finding]:
    managers, command = evidence.raft.managers, "skep volume ls --size"
    for manager in managers:
        if manager.metrics and manager.metrics.disk_problem:
            yield _failed(manager.metrics.disk_problem, command)
    if not evidence.is_current:
        yield _NO_LEADER
    nodes = [node for node in evidence.view.all(Node) if node.runs_tasks]
    for node in sorted(nodes, key=lambda node: node.name):
        if node.is_responsive and node.description.disk_alert:
            yield _failed(f"node {node.name}: {node.description.disk_alert}", command)
    silent = {node.name for node in nodes if not node.is_responsive}
    silent.update(manager.name for manager in managers if manager.metrics is None)
    if silent:
        yield _unknown(f"no current report from {join_names(sorted(silent))}", "skep node ls")
    yield _passed("no node reports low disk space")


def _check_credentials(evidence: Evidence) -> Iterator[_Finding]:
    certificates = sorted(list_expirations(evidence.view), key=lambda row: row.expires_at_ns)
    for row in certificates:
        if row.is_expiring(evidence.now_ns):
            verb = "expires" if row.expires_at_ns > evidence.now_ns else "expired"
            problem = f"{row.subject} {verb} at {format_utc(row.expires_at_ns)}"
            yield _failed(problem, row.command, row.name if row.kind == "node" else "")
    yield from _find_grant_problems(evidence.view)
    if not any(row.kind == "ca" for row in certificates):
        yield _unknown("the cluster's root certificate cannot be read", "skep ca")
    for authority in evidence.view.all(Authority):
        keys = {"manager": authority.manager_join, "worker": authority.worker_join}
        if roles := [role for role, key in keys.items() if not key.lifetime_s]:
            problem = f"join tokens that never expire: {', '.join(roles)}; the default is 24 hours"
            yield _failed(problem, f"skep join-token {roles[0]} --expires 24h")
    yield _passed("no certificate is about to expire")


def _find_grant_problems(view: View) -> Iterator[_Finding]:
    owners = Owners(view)
    for source in view.all(GitSource):
        subject = f"stack {source.id} follows a repository"
        command = f"skep stack follow {source.id}"
        if (user := find_user(view, STACK_PREFIX + source.id)) is None:
            yield _failed(f"{subject} with the grant of a removed user, and is paused", command)
        elif not source.is_privileged and (reason := Locks(owners, user).find_stack(source.id)):
            problem = f"{subject}, but its commits are rejected, because {reason}"
            advice = "move that service to a separate stack, or let pushers control the cluster"
            yield _failed(f"{problem}; {advice}", f"{command} --privileged")
        elif not (source.has_own_quota or source.owner.startswith(UserRole.DEPLOYER.value)):
            yield _failed(f"{subject} with the quota of {source.account}, not its own", command)


def _check_ports(evidence: Evidence) -> Iterator[_Finding]:
    view = evidence.view
    nodes, services = view.all(Node), [row for row in view.all(Service) if not row.is_removing]
    finder = PublicPorts(nodes, read_port_access(view))
    ports = [item for row in services for item in finder.find(row.spec, row.effective_ports)]
    [cluster], parts = view.all(Cluster), []
    if own := format_numbers(port for node in nodes for port in iter_daemon_ports(node, cluster)):
        parts.append(f"{own} (Skep)")
    if names := sorted(row.name for row in services if finder.may_listen(row.spec)):
        parts.append(f"any port on the host network ({', '.join(names)})")
    if not (summary := describe_public_ports(ports, parts)):
        yield _passed("no port is open on a public address that the nodes know of")
    if names := sorted({item.service for item in ports if item.may_be_accidental}):
        problem = f"anyone can connect to the database port of {join_names(names)}"
        command = f"skep cluster update --allow-published {_suggest_access(cluster, ports)}"
        yield _failed(f"{problem}, which has no host address; {summary}", command)
    # A node that is cut off keeps forwarding, with the last limit that it has received.
    silent = sorted(n.name for n in nodes if n.description.has_netproxy and not n.is_responsive)
    if silent and any(item.is_limited for item in ports):
        yield _unknown(f"{join_names(silent)} may not have the limit; {summary}", "skep node ls")
    yield _passed(summary)


def _suggest_access(cluster: Cluster, ports: list[PublicPort]) -> str:
    """Return a list for --allow-published that limits only the ports of databases in addition."""
    sources = cluster.port_access.sources if cluster.port_access else ("YOUR_NETWORK",)
    kept = (row for row in ports if not (row.may_be_accidental or row.is_limited or row.is_router))
    numbers = format_ranges(row.port.published for row in kept if row.port.published)
    return ",".join(filter(None, (*sources, numbers))) or NONE


def _check_failover(evidence: Evidence) -> Iterator[_Finding]:
    estimate = evidence.failover
    assert estimate is not None
    worst = next(iter(estimate.outages), None)
    for row in estimate.outages:
        if row.recovery is OutageRecovery.MANUAL or row.downtime_ns > MAX_DOWNTIME_S * SECOND_NS:
            verb = "" if row.recovery is OutageRecovery.MANUAL else "for "
            effect = f"{join_names(row.services)} {verb}{describe_downtime(row)}"
            yield _failed(f"losing {row.node} stops {effect} ({describe_cause(row)})", "")
    if worst is not None and worst.recovery is OutageRecovery.UNKNOWN:
        effect = f"{join_names(worst.services)} for an unknown time"
        yield _unknown(f"losing {worst.node} may stop {effect} ({describe_cause(worst)})")
    if estimate.unknown_nodes:
        count = pluralize(len(estimate.unknown_nodes), "node")
        yield _unknown(f"the estimate has reached its work limit, with {count} left")
    if worst is not None:
        yield _passed(f"after losing any node, recovery starts within {describe_downtime(worst)}")
    yield _passed("losing any one node stops no running service")


_CHECKS: dict[ChecklistTopic, Callable[[Evidence], Iterator[_Finding]]] = {
    ChecklistTopic.MANAGERS: _check_managers,
    ChecklistTopic.NODES: _check_nodes,
    ChecklistTopic.BACKUPS: _check_backups,
    ChecklistTopic.NOTIFICATIONS: _check_notifications,
    ChecklistTopic.ENCRYPTION: _check_encryption,
    ChecklistTopic.LISTENERS: _check_listeners,
    ChecklistTopic.HTTPS: _check_https,
    ChecklistTopic.DISK: _check_disks,
    ChecklistTopic.CREDENTIALS: _check_credentials,
    ChecklistTopic.PORTS: _check_ports,
    ChecklistTopic.FAILOVER: _check_failover,
}
_WITHOUT_LEADER = ChecklistTopic.MANAGERS, ChecklistTopic.DISK
# These checks use only what ListManagers and ListNodes return to every user.
_FOR_ALL_USERS = ChecklistTopic.MANAGERS, ChecklistTopic.NODES, ChecklistTopic.DISK
