"""Makes upgrades and reboots mutually exclusive.

A client drives an upgrade and may disappear, and an installation outlives its stream and even the
leader. Each installation therefore takes a lease, which is stored with its node.
"""

from __future__ import annotations

from skep.domain.base import SECOND_NS, NodeId, lookup, replace
from skep.domain.rows.nodes import RELEASE_ATTRIBUTE, Node, NodeDescription, NodeUpgrade
from skep.domain.rows.operations import Operation
from skep.explain.text import format_duration
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction

# Allows for an upload over a slow connection, and for dpkg.
LEASE_NS = 900 * SECOND_NS
# After the agent has restarted, dpkg restarts the manager, and the client starts on the next node.
GRACE_NS = 30 * SECOND_NS


def require_no_reboot(view: View) -> None:
    """Raise CallError if a reboot is in progress."""
    for operation in view.all(Operation):
        if operation.reboot is not None and not operation.is_finished:
            raise failed_precondition(f"a {operation.title} is in progress")


def require_no_upgrade(view: View, now_ns: int) -> None:
    """Raise CallError if a node has a lease that has not expired."""
    leases = ((node.upgrade.expires_at_ns, node.name) for node in view.all(Node) if node.upgrade)
    expires_at_ns, name = max(leases, default=(now_ns, ""))
    if expires_at_ns > now_ns:
        raise failed_precondition(
            f"an upgrade of {name} is in progress or has just ended; wait for 'skep upgrade', or "
            f"if it has exited, try again in {format_duration(expires_at_ns - now_ns)}"
        )


def acquire_lease(tx: Transaction, node_id: NodeId, release: str) -> NodeUpgrade:
    """Record that a node is about to install a release. Raises CallError during a reboot."""
    require_no_reboot(tx)
    lease = NodeUpgrade(release=release, expires_at_ns=tx.now_ns + LEASE_NS)
    if (node := tx.get(Node, node_id)) is not None:
        tx.update(replace(node, upgrade=lease))
    return lease


def revert_lease(tx: Transaction, before: Node, lease: NodeUpgrade) -> None:
    """Restore the previous lease after a failed attempt, since its installation may be running."""
    node = tx.get(Node, before.id)
    if node is not None and node.upgrade == lease:
        tx.update(replace(node, upgrade=before.upgrade))


def shorten_lease(
    lease: NodeUpgrade | None, description: NodeDescription, now_ns: int
) -> NodeUpgrade | None:
    """Return the lease of a registering node, which expires soon if it runs the new release."""
    if lease is None or lookup(description.attributes, RELEASE_ATTRIBUTE) != lease.release:
        return lease
    return replace(lease, expires_at_ns=min(lease.expires_at_ns, now_ns + GRACE_NS))
