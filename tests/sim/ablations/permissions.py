"""Ablations of the safeguards against a hostile deployer and a hostile worker."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import pytest

from skep.domain.base import NodeId, SessionId
from skep.domain.messages.session import TaskReport
from skep.domain.principal import DataRestriction
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.users import User
from skep.domain.tasktext import reveal_task_text
from skep.manager.controllers.notifications.core import diagnosis
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.dispatcher import reports, session
from skep.manager.orchestration.dispatcher.core import nodes, statuses
from skep.manager.workloads.authorization.core import permissions, redaction, restrictions, writes
from skep.manager.workloads.authorization.core.locks import Locks
from skep.manager.workloads.authorization.core.ownership import Owners
from skep.manager.workloads.authorization.core.restrictions import Restriction
from skep.manager.workloads.stacks.core.releases.progress import StackTransaction
from tests.sim.ablations.ablation import Ablation
from tests.sim.checkers.leaks import IN_BACKUP, IN_NOTIFICATION, IN_RESPONSE, IN_TASK
from tests.sim.checkers.permissions import OTHER_STACK, STALE_AUTHOR, UNGRANTED
from tests.sim.checkers.reports import MALFORMED, OTHER_NODE
from tests.sim.scenarios.leaks import NAME_CLAIMED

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


def _trust_new_rows(patch: pytest.MonkeyPatch) -> None:
    """Accept any name for a new row, and authorize mounts against the transaction's writes."""
    list_volumes = restrictions._list_foreign_volumes

    def use_new_rows(owners: Owners, user: User, service: Service) -> Iterator[Restriction]:
        later = Owners(owners.after)
        later.before = owners.after
        return list_volumes(later, user, service)

    patch.setattr(restrictions, "_list_foreign_volumes", use_new_rows)
    patch.setattr(permissions, "check_name", lambda *_: None)


def _skip_access_checks(patch: pytest.MonkeyPatch) -> None:
    """Let deployers run commands in any service of their stacks."""

    def check_owner(view: View, user: User, service: Service, _: str) -> None:
        permissions.check_visible(view, user, (service,))

    patch.setattr(Locks, "find", lambda *_: "")
    for module in (permissions, writes):
        patch.setattr(module, "check_access", check_owner)


def _lift_restrictions_of_copies(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(DataRestriction, "allows", lambda *_: True)


def _show_confidential_values(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(redaction, "conceal", lambda value, **_: value)


def _notify_with_task_text(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(diagnosis, "drop_task_text", reveal_task_text)


def _show_task_text(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(redaction, "drop_task_text", lambda value: value)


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
        _skip_deferred_checks, "hostile", range(3, 19), (STALE_AUTHOR,)
    ),
    "users change only their own stacks": Ablation(
        _skip_owner_checks, "hostile", range(2, 18), (OTHER_STACK, UNGRANTED)
    ),
    "a release changes only its own stack's services": Ablation(
        _find_services_of_all_stacks, "taken-name", range(2), (UNGRANTED,)
    ),
    "a request cannot create the ownership that authorizes it": Ablation(
        _trust_new_rows, "leaks", range(2, 8), (NAME_CLAIMED, IN_TASK, IN_RESPONSE, UNGRANTED)
    ),
    "only users who could have deployed a service run commands in it": Ablation(
        _skip_access_checks, "leaks", range(8), (IN_RESPONSE, IN_TASK, IN_BACKUP, UNGRANTED)
    ),
    "backups keep the restrictions of their source": Ablation(
        _lift_restrictions_of_copies, "leaks", range(1, 9), (IN_BACKUP,)
    ),
    "confidential values are redacted": Ablation(
        _show_confidential_values, "leaks", range(8), (IN_RESPONSE,)
    ),
    "responses omit the output of other stacks' tasks": Ablation(
        _show_task_text, "leaks", (1, 0, *range(2, 8)), (IN_RESPONSE,)
    ),
    "notifications omit the output of tasks": Ablation(
        _notify_with_task_text, "leaks", range(8), (IN_NOTIFICATION,)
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
