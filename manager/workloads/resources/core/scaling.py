"""Applies and records automatic changes of a service's replica count, within its owner's quota."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable

from skep.domain.base import replace
from skep.domain.rows.autoscale import DECISIONS_LIMIT, AutoscaleStatus, ScalingDecision
from skep.domain.rows.canary import CanaryStatus
from skep.domain.rows.objects import Service
from skep.domain.rows.updates import UpdateState, UpdateStatus
from skep.domain.rows.users import User
from skep.errors import CallError
from skep.manager.database.store.core.authors import find_account
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services.group_rules import list_partners, scale_partners
from skep.manager.orchestration.services.scaling import scale
from skep.manager.workloads.resources.core import quotas

Check = Callable[[Transaction, User], None]

_RESERVED = ", counting the tasks that canary and blue-green releases need"


def apply_decision(  # noqa: PLR0913 - independent options
    tx: Transaction,
    service: Service,
    replicas: int,
    reason: str,
    limit: str = "",
    *,
    check: Check = lambda *_: None,
) -> Service:
    """Scale an autoscaled service as close to `replicas` as its range and quota allow.

    Nothing is written if neither the count nor the limit changes.

    Args:
        tx: The transaction to write to. It needs no caller.
        service: The service's current row.
        replicas: The desired count.
        reason: The cause of the change, which `why` and events show.
        limit: Why `replicas` is fewer than the service needs, if it is.
        check: Raises CallError if a write exceeds another of the owner's limits.

    Returns:
        The updated row. If a quota was reached, its `autoscale.limit` explains which.
    """
    assert service.spec.autoscale is not None, service.id
    current, before = service.spec.replicas, service.autoscale or AutoscaleStatus()
    replicas, quota = _fit_quota(tx, service, service.spec.autoscale.clamp(replicas), check)
    status = replace(before, limit=quota or limit)
    if replicas != current:
        decision = ScalingDecision(
            at_ns=tx.now_ns, from_replicas=current, to_replicas=replicas, reason=reason
        )
        status = replace(status, decisions=(*status.decisions, decision)[-DECISIONS_LIMIT:])
        service = scale(tx, service, replicas)
        scale_partners(tx, service)
    if status != before:
        service = replace(service, autoscale=status)
        tx.update(service)
    return service


def _fit_quota(tx: Transaction, service: Service, replicas: int, check: Check) -> tuple[int, str]:
    """Return the highest allowed count up to `replicas`, and the reason if it is lower.

    The count leaves room for the additional tasks of the owner's canary and blue-green releases.
    """
    assert service.spec.autoscale is not None, service.id
    current, min_replicas = service.spec.replicas, service.spec.autoscale.min_replicas
    if replicas <= current or not service.owner:
        return replicas, ""
    user = find_account(tx, service.owner)
    if user is None:
        # Removing a user must neither lift the quota nor keep a sleeping service from waking.
        reason = f"its deployer, {service.owner}, has been removed; deploy it as another user"
        return max(current, 1), reason if replicas > 1 else ""
    usage = quotas.count_usage(tx, user)

    releasable = [row for row in tx.all(Service) if row.owner == user.id and _may_release(row)]

    def find_violation(count: int) -> str:
        # Waking and reaching the minimum matter more than the next release.
        reserved = releasable if count > max(min_replicas, 1) else []
        rows = {service.id: service} | {row.id: _in_release(row) for row in reserved}
        for row in (rows[service.id], *list_partners(tx, service)):
            rows[row.id] = replace(row, spec=replace(row.spec, replicas=count))
        trial = Transaction(tx, tx.now_ns)
        for row in rows.values():
            trial.update(row)
        try:
            quotas.check_quota(trial, user, usage)
            check(trial, user)
        except CallError as error:
            return f"quota reached{_RESERVED if reserved else ''}: {error}"
        return ""

    counts = range(current + 1, replicas + 1)
    allowed = current + bisect_left(counts, True, key=lambda count: bool(find_violation(count)))
    return allowed, find_violation(allowed + 1) if allowed < replicas else ""


def _may_release(service: Service) -> bool:
    """Return whether a service's next release would add tasks that it is not charged for yet."""
    is_charged = service.canary is not None and service.canary.phase.keeps_stable
    return service.spec.canary.is_enabled and not (is_charged or service.is_removing)


def _in_release(service: Service) -> Service:
    """Return a service as it is charged during a release."""
    revision = service.task_revision
    update = UpdateStatus(
        state=UpdateState.UPDATING,
        revision=revision,
        base_revision=revision,
        policy=service.spec.update,
        started_at_ns=0,
        canary=CanaryStatus(revision=revision, stable_revision=revision),
    )
    return replace(service, update=update)
