"""Online rotation of the root CA.

The new root signs all certificates from the start. It is trusted alongside the old root and is
cross-signed by it, so nodes that do not know the new root yet still accept its certificates. Every
node renews its certificate. Once all have done so, the old root is dropped and every node renews
again. All progress is stored in the database.
"""

from __future__ import annotations

from collections.abc import Iterator

from skep.domain.base import replace
from skep.domain.identity import Role
from skep.domain.rows.authority import Authority, Certificate, identity_id
from skep.domain.rows.nodes import Node, NodeState
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction

FIRST_SERIAL = 1
"""`Authority.serial` of a new cluster."""


def is_trusted(authority: Authority, serial: int) -> bool:
    """Return whether certificates issued at the given `Authority.serial` are still trusted.

    A rotation increments the serial twice, at its start and at its end. The new root signs from the
    first increment on.
    """
    return serial // 2 >= authority.serial // 2 - is_rotating(authority)


def is_rotating(authority: Authority) -> bool:
    """Return whether a CA rotation is in progress, during which two roots are trusted."""
    return bool(authority.cross_signed)


def identities_of(node: Node) -> Iterator[Role]:
    """Yield the roles for which a node has an identity."""
    if node.runs_tasks:
        yield Role.WORKER
    if node.control_address:
        yield Role.MANAGER


def outdated_node_names(view: View, authority: Authority) -> tuple[str, ...]:
    """Return the names of nodes with a certificate that predates the CA's current serial."""
    return tuple(sorted(node.name for node in _outdated_nodes(view, authority)))


def finish(tx: Transaction) -> None:
    """Drop the old root if no node still needs it."""
    authority = next(iter(tx.all(Authority)), None)
    if authority is not None and is_rotating(authority) and not any(_outdated_nodes(tx, authority)):
        _drop_old_root(tx, authority)


def force_finish(tx: Transaction) -> None:
    """Drop the old root even if nodes that are down still need it. Those nodes must rejoin.

    Raises:
        CallError: No rotation is in progress, or a node that is not down still needs the old root.
    """
    authority = next(iter(tx.all(Authority)), None)
    if authority is None or not is_rotating(authority):
        raise failed_precondition(
            "no root CA rotation is in progress; start one with: skep ca --rotate"
        )
    up = [node.name for node in _outdated_nodes(tx, authority) if node.state is not NodeState.DOWN]
    if up:
        raise failed_precondition(
            f"{', '.join(sorted(up))} would have to rejoin; new certificates will be issued in a "
            "few seconds, so try again shortly. To remove a manager that is not running, run "
            "'skep node demote'"
        )
    _drop_old_root(tx, authority)


def _outdated_nodes(view: View, authority: Authority) -> Iterator[Node]:
    def is_new(node: Node, role: Role) -> bool:
        row = view.get(Certificate, identity_id(role, node.id))
        return row is not None and row.authority_serial >= authority.serial

    for node in view.all(Node):
        if not all(is_new(node, role) for role in identities_of(node)):
            yield node


def _drop_old_root(tx: Transaction, authority: Authority) -> None:
    roots, serial = authority.certificate, authority.serial + 1
    tx.update(replace(authority, roots=roots, cross_signed=b"", serial=serial))
