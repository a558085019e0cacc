"""Cross-field rules for services with `x-autoscale`."""

from __future__ import annotations

import re

from skep.domain.base import SECOND_NS, replace
from skep.domain.spec.autoscale import TOLERANCE, AutoscaleSpec, QueueSpec
from skep.domain.spec.routing import routing_of
from skep.domain.spec.service import PROCESS, ServiceMode, ServiceSpec
from skep.domain.storage import writable_storage_of
from skep.domain.writers import describe_contention, find_contested_storage
from skep.errors import invalid_field

MAX_QUEUE_TIMEOUT_S = 60
"""A poll keeps a stream to the leader open, so it must end soon."""
_ONE_CPU_NANO = 10**9


def cpu_target(spec: ServiceSpec) -> float | None:
    """Return the number of CPUs that each task should use, or None without a CPU target."""
    if spec.autoscale is None or spec.autoscale.cpu_percent is None:
        return None
    base = spec.task.reservations.cpu_nano or spec.task.limits.cpu_nano or _ONE_CPU_NANO
    return base * spec.autoscale.cpu_percent / 100 / _ONE_CPU_NANO


def check_autoscale(spec: ServiceSpec, field: str) -> None:
    """Raise Rejected if a service cannot be scaled as its `x-autoscale` specifies."""
    policy, field = spec.autoscale, f"{field}.autoscale"
    if policy is None:
        return
    if spec.mode is not ServiceMode.REPLICATED:
        raise invalid_field(
            field,
            f"autoscaling is not supported in mode '{spec.mode.value}'; use mode 'replicated' or "
            "remove it",
        )
    if spec.has_members:
        raise invalid_field(
            field,
            "autoscaling cannot be combined with x-members, because members must join and leave "
            "the application's cluster; remove one of them",
        )
    if not policy.max_replicas:
        raise invalid_field(f"{field}.max_replicas", "a maximum number of replicas is required")
    if policy.min_replicas > policy.max_replicas:
        raise invalid_field(
            f"{field}.min_replicas",
            f"{policy.min_replicas} is greater than the maximum of {policy.max_replicas}",
        )
    # The manager repeats this check with the anonymous volumes that only the image declares.
    declared = writable_storage_of(replace(spec, autoscale=None, replicas=1))
    anonymous = (storage.mount.target for storage in declared if not storage.name)
    if (contested := find_contested_storage(spec, (), anonymous)) is not None:
        raise invalid_field(f"{field}.max_replicas", describe_contention(spec, contested))
    _check_metrics(spec, policy, field)


def _check_metrics(spec: ServiceSpec, policy: AutoscaleSpec, field: str) -> None:
    if not policy.has_metric and policy.max_replicas > max(policy.min_replicas, 1):
        raise invalid_field(
            f"{field}.max_replicas",
            f"scaling up to {policy.max_replicas} replicas requires a metric; add a target for "
            "cpu, requests_per_second or queue",
        )
    target, limit = cpu_target(spec), spec.task.limits.cpu_nano
    if target is not None and limit is not None and target * TOLERANCE >= limit / _ONE_CPU_NANO:
        raise invalid_field(
            f"{field}.cpu_percent",
            f"the service would never scale up, because the target of {target:g} CPUs is more "
            f"than 90% of its limit of {limit / _ONE_CPU_NANO:g}; lower the target",
        )
    if policy.requests_per_second is not None and not (spec.routes or routing_of(spec).ports):
        raise invalid_field(
            f"{field}.requests_per_second",
            "only requests through the ingress router are counted, and the service has no HTTP "
            "route; add one, or scale on cpu",
        )
    if policy.queue is not None:
        _check_queue(policy.queue, f"{field}.queue")
        if spec.task.engine == PROCESS and re.match(r"(root|0+)(:|$)", spec.task.run.user):
            raise invalid_field(
                f"{field}.queue",
                "it would be read as the node's root user; remove 'user', or use a container",
            )


def _check_queue(queue: QueueSpec, field: str) -> None:
    if bool(queue.command) == bool(queue.url):
        raise invalid_field(field, "requires either a command or a URL that reports the length")
    if not queue.target:
        raise invalid_field(f"{field}.target", "the number of items per replica is required")
    if queue.timeout_ns > MAX_QUEUE_TIMEOUT_S * SECOND_NS:
        raise invalid_field(f"{field}.timeout_ns", f"must be at most {MAX_QUEUE_TIMEOUT_S}s")
