"""Describes a service's autoscaling settings and the managers' decisions."""

from __future__ import annotations

from skep.domain.rows.autoscale import AutoscaleStatus, ScalingDecision
from skep.domain.rows.objects import Service
from skep.domain.spec.autoscale import AutoscaleSpec
from skep.explain.text import format_duration

MANUAL_SCALE_NOTE = (
    "the service is autoscaled, so its replica count will change again with its load"
)


def describe_autoscaling(policy: AutoscaleSpec) -> str:
    """Return the range and targets, such as "2 to 10 replicas, each for 70% CPU"."""
    targets = []
    if policy.cpu_percent is not None:
        targets.append(f"{policy.cpu_percent}% CPU")
    if policy.requests_per_second is not None:
        targets.append(f"{policy.requests_per_second:g} requests/s")
    if policy.queue is not None:
        targets.append(f"a queue length of {policy.queue.target}")
    each = f", each for {' or '.join(targets)}" if targets else ""
    return f"{policy.min_replicas} to {policy.max_replicas} replicas{each}"


def describe_decision(decision: ScalingDecision) -> str:
    """Return a decision with its reason."""
    return f"autoscaled {decision.from_replicas} -> {decision.to_replicas}: {decision.reason}"


def describe_history(service: Service, now_ns: int) -> tuple[str, ...]:
    """Return a line for the settings, and one for each retained decision, latest first."""
    if service.spec.autoscale is None:
        return ()
    decisions = (
        f"{format_duration(now_ns - decision.at_ns)} ago, {describe_decision(decision)}"
        for decision in reversed(service.autoscale.decisions if service.autoscale else ())
    )
    return (describe_autoscaling(service.spec.autoscale), *decisions)


def list_new_decisions(old: Service, new: Service) -> list[ScalingDecision]:
    """Return the decisions that were made between two versions of a service."""
    before, after = old.autoscale or AutoscaleStatus(), new.autoscale or AutoscaleStatus()
    return [decision for decision in after.decisions if decision not in before.decisions]


def describe_status_change(old: Service, new: Service) -> list[str]:
    """Describe the decisions, limits and gaps in the data that appeared between two versions."""
    before, after = old.autoscale or AutoscaleStatus(), new.autoscale or AutoscaleStatus()
    phrases = [describe_decision(decision) for decision in list_new_decisions(old, new)]
    if after.limit and after.limit != before.limit:
        phrases.append(f"cannot scale up: {after.limit}")
    if after.missing_data and after.missing_data != before.missing_data:
        phrases.append(f"not scaling down: {after.missing_data}")
    return phrases
