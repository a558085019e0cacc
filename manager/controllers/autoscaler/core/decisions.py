"""Decides a service's next replica count and status, and writes them."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from skep.domain.base import SECOND_NS, replace
from skep.domain.options.values import duration_text
from skep.domain.rows.autoscale import AutoscaleStatus
from skep.domain.rows.objects import Service
from skep.domain.rows.users import User
from skep.domain.sleep import wakes_on_connection
from skep.domain.spec.autoscale import AutoscaleSpec
from skep.domain.tasktext import Text, join_text
from skep.manager.controllers.autoscaler.core.queues import is_suspended
from skep.manager.controllers.autoscaler.core.recommender import (
    PERIOD_S,
    Metric,
    Recommender,
    Sample,
)
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services.demand import find_demand
from skep.manager.workloads.authorization.core.node_costs import check_costs
from skep.manager.workloads.authorization.core.spec_limits import check_totals
from skep.manager.workloads.resources.core.scaling import apply_decision

REPORT_AFTER_S = 12.0
"""Shorter gaps in the data are normal after a task start or an election, and are not reported."""
REPORT_INTERVAL_S = 60.0
"""The minimum time between two descriptions of one gap. Command output often has a timestamp."""
BLIND_SLEEP_S = 60.0
"""A sleeping service wakes if its queue has been unreadable for this long."""


class Decision(NamedTuple):
    """The outcome of one evaluation. The last three fields are those of `AutoscaleStatus`."""

    replicas: int
    reason: str = ""
    limit: str = ""
    missing_data: Text = ""
    is_queue_idle: bool = False


def is_releasing(service: Service) -> bool:
    """Return whether an update or rollback is unfinished."""
    update = service.update
    return update is not None and (update.state.is_active or update.state.is_paused)


class Decider:
    """The leader's state for one service and one version of its `x-autoscale`."""

    def __init__(self, policy: AutoscaleSpec) -> None:
        self.policy = policy
        self._recommender = Recommender(policy)
        self._queue: Sample | None = None
        self._empty_s = 0.0
        self._replicas = 0
        self._missing_since = math.inf
        self._reported_at = -math.inf
        self.record_queue(None, "it has not been read yet")

    def record_queue(self, length: int | None, problem: Text = "") -> None:
        """Record the latest queue length, or None and the reason why it is unknown."""
        if self.policy.queue is not None:
            target = self.policy.queue.target
            self._queue = Sample(Metric.QUEUE, length or 0, target, length is not None, problem)

    def decide(
        self, now: float, service: Service, samples: Sequence[Sample], ready: int
    ) -> Decision:
        """Evaluate the service. Call it every `PERIOD_S`.

        Args:
            now: The monotonic time, in seconds.
            service: The service. If it has no replicas, it must have a queue.
            samples: Its CPU and request samples.
            ready: The number of its ready replicas.
        """
        current = service.spec.replicas
        samples = [*(samples if current else ()), *([self._queue] if self._queue else ())]
        needed, reason = self._recommender.recommend(now, samples, current=current, ready=ready)
        if is_releasing(service):
            needed = max(needed, current)
        missing = self._describe_gap(now, service, samples)
        is_idle = self._track_idle_time(service) and needed <= 1
        if not current and now - self._missing_since >= BLIND_SLEEP_S:
            needed, reason = 1, "the queue length could not be read while the service was asleep"
        # A service that accepts connections can sleep only after nodes have started to hold them.
        has_clients = wakes_on_connection(service.spec)
        if is_idle and not has_clients and all(sample.is_complete for sample in samples):
            needed = 0
            reason = f"the queue has been empty for {duration_text(self.policy.idle_timeout_ns)}"
        maximum = self.policy.max_replicas
        limit = f"the load needs more replicas than the maximum of {maximum}"
        return Decision(
            self.policy.clamp(needed), reason, limit if needed > maximum else "", missing, is_idle
        )

    def _track_idle_time(self, service: Service) -> bool:
        """Return whether the queue has been known to be empty for the idle timeout."""
        queue, has_woken = self._queue, service.spec.replicas > self._replicas
        self._replicas = service.spec.replicas
        if queue is None or self.policy.min_replicas:
            return False
        if queue.total or has_woken or is_releasing(service):
            self._empty_s = 0.0
        elif queue.is_complete:
            self._empty_s += PERIOD_S
        return queue.is_complete and self._empty_s > self.policy.idle_timeout_ns / SECOND_NS

    def _describe_gap(self, now: float, service: Service, samples: Sequence[Sample]) -> Text:
        problems = [f"{s.metric.value} is unknown: " + s.problem for s in samples if s.problem]
        if not problems:
            self._missing_since, self._reported_at = math.inf, -math.inf
            return ""
        self._missing_since = min(self._missing_since, now)
        reported = "" if service.autoscale is None else service.autoscale.missing_data
        is_throttled = reported and now - self._reported_at < REPORT_INTERVAL_S
        if is_throttled or now - self._missing_since < REPORT_AFTER_S:
            return reported
        self._reported_at = now
        return join_text("; ", problems)


def write_decision(tx: Transaction, evaluated: Service, decision: Decision) -> None:
    """Apply a decision, unless the service was changed or scaled after it was evaluated."""
    service = tx.get(Service, evaluated.id)
    if service is None or service.spec != evaluated.spec or is_suspended(tx, service):
        return
    if not decision.replicas and find_demand(tx, service):
        return
    service = apply_decision(
        tx, service, decision.replicas, decision.reason, decision.limit, check=_check_limits
    )
    old = service.autoscale or AutoscaleStatus()
    new = replace(old, missing_data=decision.missing_data, is_queue_idle=decision.is_queue_idle)
    if new != old:
        tx.update(replace(service, autoscale=new))


def _check_limits(tx: Transaction, user: User) -> None:
    check_totals(tx, user)
    check_costs(tx, user)


def clear_status(tx: Transaction, service_id: str) -> None:
    """Clear the findings about a service that is not being evaluated, but keep its decisions."""
    service = tx.get(Service, service_id)
    if service is not None and (old := service.autoscale) is not None:
        # The limit of a sleeping service explains why it could not wake.
        limit = "" if service.spec.replicas else old.limit
        if (new := AutoscaleStatus(decisions=old.decisions, limit=limit)) != old:
            tx.update(replace(service, autoscale=new))
