"""Selects the nodes that store the repositories of the built-in `nodes` destination."""

from __future__ import annotations

from collections import Counter

from skep.domain.base import NodeId
from skep.domain.messages.peers import peer_port
from skep.domain.rows.backups import BackupSeries, RepositoryLocation
from skep.domain.rows.nodes import Availability, Node, NodeState
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View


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
