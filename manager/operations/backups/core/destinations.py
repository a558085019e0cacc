"""Validates, stores and looks up backup destinations, and selects the nodes that store backups."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator
from fnmatch import fnmatchcase

from skep.domain.base import NodeId, replace
from skep.domain.checks.destinations import check_credentials, check_endpoint, is_sftp
from skep.domain.messages.control import RemoveRequest, RemoveResponse
from skep.domain.messages.destinations import BackupDestinationView, SetBackupDestinationRequest
from skep.domain.messages.peers import peer_port
from skep.domain.rows.backups import (
    Backup,
    BackupDestination,
    BackupEndpoint,
    BackupSeries,
    RepositoryLocation,
)
from skep.domain.rows.nodes import Availability, Node, NodeState
from skep.domain.rows.objects import Service
from skep.domain.rows.users import STACKS_PATTERN
from skep.domain.spec.backups import NODES_DESTINATION
from skep.errors import CallError, Code, invalid_field
from skep.manager.database.rpc.errors import already_exists, failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.backups.core.queue import has_running
from skep.manager.operations.backups.core.settings import get_settings

DESTINATIONS_LIMIT = 64
PATTERNS_LIMIT = 64
MIN_LIMIT_BYTES = 1 << 20
NODES_WARNING = (
    "backups on other nodes do not survive the loss of the cluster; add S3 or SFTP storage with "
    "'skep backup destination set'"
)


def get_destination(view: View, name: str, stack: str | None = None) -> BackupDestination:
    """Return a destination. If `stack` is given, that stack must be allowed to write to it.

    A `stack` of "" stands for services outside any stack.

    Raises:
        CallError: The destination does not exist or is restricted to other stacks.
    """
    row = view.get(BackupDestination, name)
    if row is None and name == NODES_DESTINATION:
        return BackupDestination(id=name)
    if row is None:
        message = f"backup destination {name!r} not found; see 'skep backup destination ls'"
        raise CallError(Code.NOT_FOUND, message)
    if stack is not None and not any(fnmatchcase(stack, allowed) for allowed in row.stacks or "*"):
        raise failed_precondition(
            f"backup destination {name} is restricted to the stacks {', '.join(row.stacks)}; an "
            f"admin can change this with 'skep backup destination set {name} --stack PATTERN'"
        )
    return row


def list_destinations(view: View) -> list[BackupDestination]:
    """Return all destinations, including the built-in destination, sorted by name."""
    names = {NODES_DESTINATION, *(row.id for row in view.all(BackupDestination))}
    return [get_destination(view, name) for name in sorted(names)]


def to_view(row: BackupDestination, *, is_admin: bool = True) -> BackupDestinationView:
    """Return a destination without its credentials."""
    view = BackupDestinationView(
        name=row.id,
        stacks=row.stacks,
        limit_bytes=row.limit_bytes,
        stack_limit_bytes=row.stack_limit_bytes,
    )
    if row.endpoint is None:
        return replace(view, warnings=(NODES_WARNING,))
    return replace(view, url=row.endpoint.url, warnings=row.warnings) if is_admin else view


def build_destination(view: View, request: SetBackupDestinationRequest) -> BackupDestination:
    """Return the row that a request would store.

    Raises:
        Rejected: The request is invalid.
        CallError: It updates a missing destination, or conflicts with an existing one.
    """
    row = get_destination(view, request.name) if request.update else _create(view, request)
    if len(request.stacks) > PATTERNS_LIMIT or not all(
        STACKS_PATTERN.fullmatch(pattern) for pattern in request.stacks
    ):
        raise invalid_field("stacks", f"must be up to {PATTERNS_LIMIT} patterns such as 'shop-*'")
    row = replace(row, stacks=() if "*" in request.stacks else request.stacks or row.stacks)
    if row.endpoint is None:
        return _apply_limits(row, request)
    if request.limit_bytes is not None or request.stack_limit_bytes is not None:
        raise invalid_field("limit_bytes", "applies only to 'nodes'; set a quota on the server")
    endpoint = _merge_endpoint(row.endpoint, request.endpoint or row.endpoint)
    check_endpoint(endpoint)
    return _apply_credentials(replace(row, endpoint=endpoint), endpoint.url, request)


def _create(view: View, request: SetBackupDestinationRequest) -> BackupDestination:
    if not re.fullmatch("[a-z0-9][a-z0-9_-]{0,62}", request.name):
        raise invalid_field("name", "must be up to 63 lowercase letters, digits, '_' and '-'")
    if request.endpoint is None:
        raise invalid_field("endpoint", "is required")
    check_endpoint(request.endpoint)
    existing = list_destinations(view)
    if any(row.id == request.name for row in existing):
        raise already_exists(
            f"backup destination {request.name} already exists; to change it, omit the URL"
        )
    for row in existing:
        if row.endpoint is not None:
            outer, inner = sorted((f"{row.endpoint.url}/", f"{request.endpoint.url}/"))
            if inner.startswith(outer):
                raise already_exists(
                    f"the URL overlaps with destination {row.id}; use another path"
                )
    if len(existing) >= DESTINATIONS_LIMIT:
        raise failed_precondition(f"a cluster can have at most {DESTINATIONS_LIMIT} destinations")
    return BackupDestination(id=request.name, endpoint=request.endpoint)


def _merge_endpoint(old: BackupEndpoint, new: BackupEndpoint) -> BackupEndpoint:
    if new.url not in ("", old.url):
        raise invalid_field("url", "cannot be changed; add another destination")
    return replace(
        old,
        region=new.region or old.region,
        ca_certificate=new.ca_certificate or old.ca_certificate,
        host_key=new.host_key or old.host_key,
    )


def _apply_limits(
    row: BackupDestination, request: SetBackupDestinationRequest
) -> BackupDestination:
    credentials = request.manager_credentials or request.worker_credentials
    if request.endpoint or credentials or request.shared_credentials:
        raise invalid_field("name", "the built-in destination has no server or credentials")
    limit, share = request.limit_bytes, request.stack_limit_bytes
    for field, value in (("limit_bytes", limit), ("stack_limit_bytes", share)):
        if value and value < MIN_LIMIT_BYTES:
            raise invalid_field(field, "must be at least 1 MiB, or 0 for the default")
    return replace(
        row,
        limit_bytes=row.limit_bytes if limit is None else limit,
        stack_limit_bytes=row.stack_limit_bytes if share is None else share,
    )


def _apply_credentials(
    row: BackupDestination, url: str, request: SetBackupDestinationRequest
) -> BackupDestination:
    manager = request.manager_credentials or row.manager_credentials
    worker = request.worker_credentials or row.worker_credentials
    if is_sftp(url):
        manager = replace(manager, user=manager.user or row.manager_credentials.user)
        worker = replace(worker, user=worker.user or manager.user)
    check_credentials(url, manager, "manager_credentials")
    is_replaced = request.manager_credentials or request.worker_credentials
    if request.shared_credentials:
        if request.worker_credentials is not None:
            raise invalid_field("worker_credentials", "cannot be combined with shared credentials")
        worker = manager
    elif is_replaced and worker.secret in ("", manager.secret, row.manager_credentials.secret):
        raise invalid_field(
            "worker_credentials",
            "workers need separate credentials (--worker-credentials); to give them full "
            "access, including deletion, use --shared-credentials",
        )
    check_credentials(url, worker, "worker_credentials")
    if is_sftp(url) and worker.user != manager.user:
        # restic makes its files readable only by their owner.
        raise invalid_field("worker_credentials", "must be for the same SFTP user")
    return replace(row, manager_credentials=manager, worker_credentials=worker)


def remove_backup_destination(tx: Transaction, request: RemoveRequest) -> RemoveResponse:
    """Remove a destination. Raises CallError if it is missing, built in or in use."""
    name = get_destination(tx, request.ref).id
    if reason := next(_find_uses(tx, name), ""):
        raise failed_precondition(f"cannot remove backup destination {name}: {reason}")
    tx.remove(BackupDestination, name)
    # A new destination with the same name must not inherit these repositories.
    for series in tuple(tx.all(BackupSeries)):
        current = series.repository
        detached = replace(
            series,
            repository=None if current and current.destination == name else current,
            garbage=tuple(row for row in series.garbage if row.repository.destination != name),
        )
        if detached != series:
            tx.update(replace(detached, cleanup_error=""))
    return RemoveResponse(id=name, name=name)


def _find_uses(view: View, name: str) -> Iterator[str]:
    if name == NODES_DESTINATION:
        yield "it is built in"
    settings = get_settings(view)
    if settings.policy and settings.policy.destination == name:
        yield "the cluster's backup policy uses it; change the policy first"
    for service in view.all(Service):
        if service.spec.backup and service.spec.backup.policy.destination == name:
            yield f"service {service.name} uses it; change its x-backup first"
    if any(backup.repository.destination == name for backup in view.all(Backup)):
        yield "it holds backups; remove them with 'skep backup rm' first"
    for series in view.all(BackupSeries):
        is_used = series.repository is not None and series.repository.destination == name
        if is_used and has_running(view, series.id):
            yield f"a backup of {series.title} is running; try again later"
        # A server that no longer exists must not block the removal.
        has_garbage = any(row.repository.destination == name for row in series.garbage)
        if has_garbage and not series.cleanup_error:
            yield f"backups of {series.title} are still being deleted; try again later"


def choose_store(view: View, source_id: NodeId | None, current_id: NodeId | None = None) -> NodeId:
    """Return the node that stores the next backup of data on the node `source_id`.

    The current store is preferred, because any other node needs a new repository and a full backup.
    Otherwise, the result is the node with the fewest repositories.

    Raises:
        CallError: No other node can store backups.
    """
    others = [node for node in view.all(Node) if node.id != source_id]
    eligible = [node for node in others if not _why_ineligible(node)]
    if not eligible:
        reasons = ", ".join(f"{node.name} {_why_ineligible(node)}" for node in others[:3])
        raise failed_precondition(
            f"no other node can store the backup ({reasons or 'the cluster has only one node'}); "
            "add a node, or use S3 or SFTP with 'skep backup destination set'"
        )
    load = Counter(row.repository.node_id for row in view.all(BackupSeries) if row.repository)

    def rank(node: Node) -> tuple[bool, bool, int, str]:
        return bool(node.description.disk_warning), node.id != current_id, load[node.id], node.id

    return min(eligible, key=rank).id


def why_unavailable(view: View, location: RepositoryLocation) -> str:
    """Return why a repository's node cannot serve it, or "" if it can or the location is external.

    A drained node still serves its repositories for as long as its agent runs.
    """
    if location.node_id is None:
        return ""
    node = view.get(Node, location.node_id)
    if node is None:
        return "stored on a node that has been removed"
    reason = _why_unreachable(node)
    return reason and f"stored on node {node.name}, which {reason}"


def is_lost(view: View, location: RepositoryLocation) -> bool:
    """Return whether the node that stored a repository has been removed from the cluster."""
    return location.node_id is not None and view.get(Node, location.node_id) is None


def _why_unreachable(node: Node) -> str:
    # A node in the unknown state has only not yet reconnected after a leader change.
    if node.state is NodeState.DOWN:
        return "is down"
    return "" if peer_port(node.description) else "does not accept connections from other nodes"


def _why_ineligible(node: Node) -> str:
    if node.availability is Availability.DRAIN:
        return "is drained"
    return _why_unreachable(node) or ("has a full disk" if node.description.disk_problem else "")
