"""Ablations of the safeguards against a hostile deployer and a hostile worker."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from skep.domain.base import NodeId, SessionId
from skep.domain.messages.session import TaskReport
from skep.domain.rows.objects import Task
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.dispatcher import reports, session
from skep.manager.orchestration.dispatcher.core import nodes, statuses
from skep.manager.workloads.authorization.core import permissions, writes
from skep.manager.workloads.stacks.core.stack_changes import StackTransaction
from tests.sim.ablations.ablation import Ablation
from tests.sim.checkers.permissions import OTHER_STACK, STALE_AUTHOR, UNGRANTED
from tests.sim.checkers.reports import MALFORMED, OTHER_NODE

# Cheapest seeds first, because a seed that does not detect an ablation runs to completion.
SEEDS = (1, 0, *range(2, 16))


def _skip_deferred_checks(patch: pytest.MonkeyPatch) -> None:
    """Run the deferred steps of a deploy with the leader's permissions."""
    patch.setattr(writes, "_find_user", lambda *_: None)
    patch.setattr(writes, "_check_rollback", lambda *_: None)


def _skip_stored_specs(patch: pytest.MonkeyPatch) -> None:
    """Also skip checking a spec until a call applies it to a service."""
    _skip_deferred_checks(patch)
    patch.setattr(permissions, "_find_stored_specs", lambda _: ())


def _skip_owner_checks(patch: pytest.MonkeyPatch) -> None:
    """Do not require the caller to own a call's targets or the rows that it writes."""
    patch.setattr(permissions, "check_row", lambda *_: None)


def _find_services_of_all_stacks(patch: pytest.MonkeyPatch) -> None:
    """Let a release adopt any service with a matching name, regardless of its stack."""
    patch.setattr(StackTransaction, "named", Transaction.named)


def _accept_reports_from_any_node(patch: pytest.MonkeyPatch) -> None:
    def store(
        tx: Transaction, node_id: NodeId, session_id: SessionId, reports: Sequence[TaskReport]
    ) -> list[Task]:
        changed = []
        for report in reports:
            task = tx.get(Task, report.task_id)
            if task is not None and task.node_id is not None:
                changed += statuses.store_reports(tx, task.node_id, session_id, (report,))
        return changed

    patch.setattr(reports, "store_reports", store)


def _trust_descriptions(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(nodes, "sanitize_description", lambda description: description)


def _trust_digests(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(session, "_validated", lambda response: response)


PERMISSIONS = {
    "every stored spec is authorized": Ablation(
        _skip_stored_specs, "hostile", SEEDS, (UNGRANTED, STALE_AUTHOR)
    ),
    "deferred writes have their author's permissions": Ablation(
        _skip_deferred_checks, "hostile", range(2, 18), (STALE_AUTHOR,)
    ),
    "users change only their own stacks": Ablation(
        _skip_owner_checks, "hostile", SEEDS, (OTHER_STACK, UNGRANTED)
    ),
    "a release changes only its own stack's services": Ablation(
        _find_services_of_all_stacks, "hostile", SEEDS, (OTHER_STACK, UNGRANTED)
    ),
    "a worker reports only its own tasks": Ablation(
        _accept_reports_from_any_node, "hostile", SEEDS, (OTHER_NODE,)
    ),
    "a worker's address is validated": Ablation(
        _trust_descriptions, "hostile", SEEDS, (f"{MALFORMED} is stored: address",)
    ),
    "a worker's digests are validated": Ablation(
        _trust_digests, "hostile", SEEDS, (f"{MALFORMED} is stored: digest",)
    ),
}
