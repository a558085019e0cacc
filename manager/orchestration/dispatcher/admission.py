"""Admission of registering agents, and recording of duplicate nodes."""

from __future__ import annotations

import logging

from skep.domain.base import replace
from skep.domain.messages.session import MachineClaim, RegisterRequest
from skep.domain.rows.nodes import Node
from skep.errors import CallError, Code
from skep.manager.database.rpc.errors import already_exists, duplicate_error
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import Store
from skep.manager.orchestration.dispatcher.core import machines
from skep.manager.orchestration.dispatcher.core.duplicates import WorkerDuplicates
from skep.manager.orchestration.dispatcher.core.machines import Verdict
from skep.manager.orchestration.dispatcher.core.nodes import register
from skep.runtime.env import Env

log = logging.getLogger(__name__)


class Admission:
    """Admission control for agents during one leader term.

    The rules are in `skep.manager.orchestration.dispatcher.core.machines`.
    """

    def __init__(self, env: Env, store: Store, term: int) -> None:
        self._env = env
        self._store = store
        self._term = term
        self.rivals = WorkerDuplicates()

    async def check(self, request: RegisterRequest, *, is_live: bool) -> Node | None:
        """Validate a registration, and record the machine if it is a duplicate.

        Args:
            request: The agent's first message.
            is_live: Whether the node has a session that was active recently.

        Returns:
            The node row that the decision was based on, to be passed to `admit`.

        Raises:
            CallError: The machine is a duplicate or must wait, or its node was removed.
            Rejected: The request is invalid.
        """
        tables, now = self._store.tables, self._env.now()
        claim = machines.claim_of(request)
        register(Transaction(tables, self._store.wall_ns), request)
        node = tables.get(Node, request.node_id)
        if node is None:
            return None
        verdict = machines.classify(node, claim, self._store.wall_ns)
        rival = (node.id, request.instance_id)
        # Without a lineage, a registration from the previous address is attributed to the previous
        # machine only if both machines are running.
        if verdict is Verdict.PREVIOUS and not (node.current_machine.start_id or is_live):
            verdict = Verdict.CHANGED
        if verdict is Verdict.PREVIOUS:
            self.rivals.rejected(now, *rival)
            # A single request may be a delayed message from an agent that has since exited.
            if self.rivals.has_persisted(now, *rival):
                self.rivals.forget(*rival)
                await self._return_to_previous(node, claim)
            raise _must_wait(f"node {node.name} has moved to another machine or address")
        # Recording a duplicate that is indistinguishable from the node would lock out the node
        # itself.
        is_rival = self.rivals.has_run_alongside(*rival) and claim.machine != node.current_machine
        # Delayed messages from a dead agent cannot still be in flight after both a reboot and a
        # disk or hardware change.
        if machines.is_other_computer(claim, node.current_machine) and not node.is_changing_machine:
            is_rival = self.rivals.has_overlapped(*rival)
        if verdict is Verdict.DUPLICATE or is_rival:
            self.rivals.forget(*rival)
            raise await self._record_duplicate(node, claim)
        if is_live and not node.is_changing_machine:
            self.rivals.rejected(now, *rival)
            raise already_exists(
                f"node {node.id} already has a live session; if its state directory was copied to "
                "this machine, see 'skep node ls'"
            )
        if reason := machines.wait_reason(tables, node, claim, verdict):
            raise _must_wait(reason)
        self.rivals.admitted(*rival)
        return node

    def admit(self, tx: Transaction, request: RegisterRequest, checked: Node | None) -> None:
        """Store the registration.

        Raises:
            CallError: The node's machine records have changed since `check`.
        """
        claim = machines.claim_of(request)
        if checked is None:
            register(tx, request)
        else:
            _require_unchanged(tx, checked)
        machines.record_machine(tx, request.node_id, claim)
        register(tx, request)

    async def _record_duplicate(self, node: Node, claim: MachineClaim) -> CallError:
        """Create or refresh a duplicate machine's record, and return its rejection error."""
        changed = machines.with_duplicate(node, claim, self._store.wall_ns, self._env.ids.new_id)

        def write(tx: Transaction) -> None:
            tx.update(replace(_require_unchanged(tx, node), duplicates=changed.duplicates))

        if changed != node:
            await self._store.update(write, term=self._term)
            log.warning("node=%s duplicate=%s rejected", node.id, claim.address)
        return duplicate_error(changed, machines.find_duplicate(changed, claim))

    async def _return_to_previous(self, node: Node, claim: MachineClaim) -> None:
        duplicate_id = self._env.ids.new_id()

        def write(tx: Transaction) -> None:
            current = _require_unchanged(tx, node)
            tx.update(machines.with_machine(current, claim.machine, tx.now_ns, duplicate_id))

        await self._store.update(write, term=self._term)
        log.warning(
            "node=%s duplicate=%s rejected why=the original has returned",
            *(node.id, node.current_machine.address),
        )


def _require_unchanged(tx: Transaction, checked: Node) -> Node:
    """Return the node's row. Raises CallError if its machine records were modified concurrently."""
    node = tx.get(Node, checked.id)
    if node is None or (node.machine, node.duplicates) != (checked.machine, checked.duplicates):
        raise _must_wait(f"node {checked.name} was modified concurrently")
    return node


def _must_wait(reason: str) -> CallError:
    return CallError(Code.UNAVAILABLE, f"{reason}; waiting to register")
