"""Applies and records automatic changes of a service's replica count, within its owner's quota."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable

from skep.domain.base import replace
from skep.domain.rows.autoscale import DECISIONS_LIMIT, AutoscaleStatus, ScalingDecision
from skep.domain.rows.objects import Service
from skep.domain.rows.users import User
from skep.errors import CallError
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services.scaling import scale
from skep.manager.workloads.resources.core import quotas

Check = Callable[[Transaction, User], None]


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
        reason: The cause of the change, which `service why` and events show.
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
    if status != before:
        service = replace(service, autoscale=status)
        tx.update(service)
    return service


def _fit_quota(tx: Transaction, service: Service, replicas: int, check: Check) -> tuple[int, str]:
    """Return the highest allowed count up to `replicas`, and the reason if it is lower."""
    current = service.spec.replicas
    if replicas <= current or not service.owner:
        return replicas, ""
    user = tx.get(User, service.owner)
    if user is None:
        # Removing a user must neither lift the quota nor keep a sleeping service from waking.
        reason = f"its deployer, {service.owner}, has been removed; deploy it as another user"
        return max(current, 1), reason if replicas > 1 else ""
    if not user.role.certificate_role.is_limited:
        return replicas, ""
    usage = quotas.count_usage(tx, user)

    def find_violation(count: int) -> str:
        trial = Transaction(tx, tx.now_ns)
        trial.update(replace(service, spec=replace(service.spec, replicas=count)))
        try:
            quotas.check_quota(trial, user, usage)
            check(trial, user)
        except CallError as error:
            return f"quota reached: {error}"
        return ""

    counts = range(current + 1, replicas + 1)
    allowed = current + bisect_left(counts, True, key=lambda count: bool(find_violation(count)))
    return allowed, find_violation(allowed + 1) if allowed < replicas else ""
