"""Size limits for the specs of limited users and previews.

Reconcilers, agents and netproxies iterate over a spec's lists for each task or node, long after the
spec was stored. `LIST_LIMITS` and `SERVICE_LIMITS` apply to a single spec, and `TOTAL_LIMITS`
applies to all of a user's services. The limits apply only to new input: a service may keep its
current spec, or roll back to any stored revision.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import NamedTuple

from skep.domain.base import SECOND_NS, encode, replace
from skep.domain.claims import count_routes
from skep.domain.node_limits import MIN_CHECK_INTERVAL_NS
from skep.domain.options.option import value_at
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Object, Service
from skep.domain.rows.stacks import Stack
from skep.domain.rows.users import User
from skep.domain.spec.canary import BUCKETS
from skep.domain.spec.routing import LABEL_PREFIX, routing_of
from skep.domain.spec.service import ServiceSpec, StackSpec
from skep.domain.tmpfs import measure_tmpfs_volume, with_default_size
from skep.errors import CallError
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import PENDING_VERSION, Transaction
from skep.manager.orchestration.services.revisions import stack_name
from skep.manager.workloads.authorization.core.ownership import denied, describe_user
from skep.manager.workloads.resources.core.stack_revisions import revisions_of

_VALIDATED = "validation limits it for all users"
_NOT_READ = "managers only copy it; the spec size limit applies"

LIST_LIMITS: Mapping[str, int | str] = {
    "ports": 20_000,
    "exposed": 20_000,
    "routes": 256,
    "task.placement.constraints": 32,
    "task.placement.preferences": 8,
    "task.placement.platforms": 32,
    "task.placement.affinity": _VALIDATED,
    "backup.volumes": _VALIDATED,
    "autoscale.queue.command": _NOT_READ,
    "canary.steps": _VALIDATED,
    "labels": _VALIDATED,
    "task.networks": _VALIDATED,
    "task.networks.aliases": _VALIDATED,
    **{f"task.run.{name}": _VALIDATED for name in ("mounts", "configs", "secrets", "env")},
    **{f"task.run.{name}": _VALIDATED for name in ("pre_start", "post_start", "pre_stop")},
    "task.run.container.*": _VALIDATED,
    "written_defaults": _NOT_READ,
    "task.networks.driver_options": _NOT_READ,
    "task.run.command": _NOT_READ,
    "task.run.args": _NOT_READ,
    "task.run.image_platforms": "managers overwrite it",
    "task.run.health.test": _NOT_READ,
    "task.run.health.unset": _NOT_READ,
    "task.run.ready.*": _NOT_READ,
    "task.run.leader.*": _NOT_READ,
    "task.run.safe_to_stop.*": _NOT_READ,
    "task.run.container.device_requests": 16,
    "task.run.container.device_requests.device_ids": 16,
    "task.run.container.device_requests.*": _NOT_READ,
    "task.run.container.generic_resources": 16,
    **{f"task.run.{name}.*": _NOT_READ for name in ("pre_start", "post_start", "pre_stop")},
    "task.run.mounts.labels": _NOT_READ,
    "task.run.mounts.project.content": _VALIDATED,
    "task.run.mounts.project.tracked_content": _VALIDATED,
    "task.run.mounts.driver_options": 32,
}
"""The maximum length of each list in a service spec, or the reason why it needs no limit here. "*"
matches all lists directly in a struct. A test fails if a list is missing.
"""

STACK_LIST_LIMITS: Mapping[str, int | str] = {
    "dependencies": 5_000,
    "services": "the object quota limits it",
    "networks": "the object quota limits it",
    "networks.*": _VALIDATED,
    "preview_allow": _VALIDATED,
    "preserve_replicas": 5_000,
    "omitted": 5_000,
    "implied": 5_000,
    "created_paths": 5_000,
    "external_volumes": 5_000,
    "local_paths": _VALIDATED,
    "local_paths.parts": _VALIDATED,
    "local_paths.tracked.parts": _VALIDATED,
}
"""The maximum length of each list in a stack spec, in the same format as `LIST_LIMITS`."""

# Long rules are slow to parse even if they have few alternatives.
_LABEL_BYTES_PER_ROUTE = 1024


class Limit(NamedTuple):
    """An upper limit on one size metric of a service spec."""

    field: str
    """Path of the field to report in the error."""
    unit: str
    """What is measured, for the error message."""
    maximum: int
    measure: Callable[[ServiceSpec], int]


class Total(NamedTuple):
    """A limit on the sum of `measure` over all of a user's services.

    The limit is `factor` times the user's object quota. If `is_per_task` is set, each task is
    counted and the task quota is used instead.
    """

    unit: str
    factor: int
    is_per_task: bool
    measure: Callable[[ServiceSpec], int]


def _count_items(path: str, spec: ServiceSpec | StackSpec) -> int:
    """Return the length of the list at `path`. For nested lists, return the maximum length."""
    parent, _, name = path.rpartition(".")
    holder = value_at(spec, parent)
    holders = holder if isinstance(holder, tuple) else (holder,)
    return max((len(getattr(item, name)) for item in holders), default=0)


def _measure_listed_labels(spec: ServiceSpec) -> int:
    """Return the size of a task's labels. A traffic split repeats the load balancers' labels."""
    copies = BUCKETS if spec.canary.is_enabled else 1
    return sum(
        (len(key) + len(value)) * (copies if key.startswith("traefik.http.services.") else 1)
        for key, value in routing_of(spec).labels
    )


def _measure_router_labels(spec: ServiceSpec) -> int:
    labels = (label for label in spec.labels if label[0].lower().startswith(LABEL_PREFIX))
    size = sum(len(key) + len(value) for key, value in labels)
    return size + sum(len(route.host) + len(route.path) for route in spec.routes)


def _list_templated_names(spec: ServiceSpec) -> list[str]:
    """Return the templates that managers expand for each task."""
    run = spec.task.run
    names = (run.container.hostname, *(mount.source for mount in run.mounts))
    return [name for name in names if "{{" in name]


def _count_global_rules(spec: ServiceSpec) -> int:
    """Count the rules that are evaluated against every node when a service's status is read."""
    placement = spec.task.placement
    return 0 if spec.mode.is_counted else len(placement.constraints) + len(placement.platforms)


def _count_ports(spec: ServiceSpec) -> int:
    return len(spec.ports) + len(spec.exposed)


def _count_unbounded_volumes(spec: ServiceSpec) -> int:
    mounts = map(with_default_size, spec.task.run.mounts)
    return sum(measure_tmpfs_volume(mount) is None for mount in mounts)


def _measure_frequency(name: str, spec: ServiceSpec) -> int:
    """Return how often one of a task's checks runs per second, rounded up."""
    check = getattr(spec.task.run, name)
    is_disabled = check is None or check.test[:1] == ("NONE",)
    return 0 if is_disabled else -(-SECOND_NS // max(check.interval_ns, 1))


SERVICE_LIMITS = (
    *(
        Limit(path, "items", most, partial(_count_items, path))
        for path, most in LIST_LIMITS.items()
        if isinstance(most, int)
    ),
    *(
        Limit(
            f"task.run.{name}.interval_ns",
            "checks per second in each task",
            SECOND_NS // MIN_CHECK_INTERVAL_NS,
            partial(_measure_frequency, name),
        )
        for name in ("health", "ready", "leader", "safe_to_stop")
    ),
    Limit(
        "task.run.mounts",
        "tmpfs volumes without a fixed size, such as 'o: size=64m'",
        0,
        _count_unbounded_volumes,
    ),
    Limit("labels", "characters in routes and Traefik labels", 32_768, _measure_router_labels),
    Limit("ports", "addresses", 16, lambda spec: len({port.host_ip for port in spec.ports})),
    Limit(
        "task.run",
        "characters in a templated hostname or volume name",
        256,
        lambda spec: max(map(len, _list_templated_names(spec)), default=0),
    ),
    Limit(
        "task.run",
        "templates in a hostname or volume name",
        8,
        lambda spec: max((name.count("{{") for name in _list_templated_names(spec)), default=0),
    ),
)

TOTAL_LIMITS = (
    Total(
        "routes",
        3,
        False,
        lambda spec: count_routes(spec) + _measure_router_labels(spec) // _LABEL_BYTES_PER_ROUTE,
    ),
    Total("published and exposed ports", 30, False, _count_ports),
    Total("published and exposed ports in all tasks", 100, True, _count_ports),
    Total("mounts in all tasks", 2, True, lambda spec: len(spec.task.run.mounts)),
    Total("constraints and platforms in all global tasks", 4, True, _count_global_rules),
    Total(
        "templates in the hostnames and volume names of all tasks",
        3,
        True,
        lambda spec: sum(name.count("{{") for name in _list_templated_names(spec)),
    ),
    # Each task's node gets a copy of the spec, and each router a copy of the labels for each task.
    Total("bytes of specs in all tasks", 32_768, True, lambda spec: len(encode(spec))),
    Total(
        "bytes of routing labels in all tasks",
        2_048,
        True,
        _measure_listed_labels,
    ),
)


def check_sizes(tx: Transaction, user: User | None) -> None:
    """Reject a transaction in which a spec exceeds the per-spec limits.

    `user` is the transaction's author, if that is a limited user. Otherwise only previews are
    checked.

    Raises:
        CallError: PERMISSION_DENIED if a limit is exceeded.
    """
    for before, after in tx.rows():
        if isinstance(after, Stack) and (user is not None or after.expires_at_ns is not None):
            _check_stack(tx, before, after)
        if not isinstance(after, Service) or getattr(before, "spec", None) == after.spec:
            continue
        stack = tx.named(Stack, stack_name(tx, after))
        if user is not None or (stack is not None and stack.expires_at_ns is not None):
            _check_service(tx, before, after.spec, stack)


def _check_stack(view: View, before: Object | None, stack: Stack) -> None:
    old = before.spec if isinstance(before, Stack) else None
    if old == stack.spec:
        return
    for path, maximum in STACK_LIST_LIMITS.items():
        if isinstance(maximum, int) and (count := _count_items(path, stack.spec)) > maximum:
            history = (row.spec for row in revisions_of(view, stack) if row.number < stack.revision)
            if all(count > _count_items(path, spec) for spec in (old, *history) if spec):
                raise _explain_size(path, f"stack {stack.name!r}", f"{count} items", maximum)
    # A rollback stores specs without applying them to a service.
    for spec in stack.spec.services:
        service = view.named(Service, spec.name)
        if service is None or service.spec != spec:
            _check_service(view, service, spec, stack)


def _check_service(
    view: View, before: Object | None, spec: ServiceSpec, stack: Stack | None
) -> None:
    for limit in SERVICE_LIMITS:
        amount = limit.measure(spec)
        if amount > limit.maximum:
            earlier = _list_earlier_specs(view, before, spec.name, stack)
            if all(amount > limit.measure(old) for old in earlier):
                subject = f"service {spec.name!r}"
                raise _explain_size(limit.field, subject, f"{amount} {limit.unit}", limit.maximum)


def _list_earlier_specs(
    view: View, before: Object | None, name: str, stack: Stack | None
) -> Iterator[ServiceSpec]:
    """Yield a service's specs from before the change being checked."""
    if isinstance(before, Service):
        yield before.spec
        yield from (
            row.spec for row in view.revisions_of(before.id) if row.number <= before.revision
        )
    for row in () if stack is None else revisions_of(view, stack):
        if row.version != PENDING_VERSION:
            yield from (spec for spec in row.spec.services if spec.name == name)


def _explain_size(field: str, subject: str, amount: str, maximum: int) -> CallError:
    return denied(
        f"{subject} has {amount}, but the limit for deployers and previews is "
        f"{maximum}; reduce the number or ask an admin to deploy it",
        f"spec.{field}",
    )


def check_totals(tx: Transaction, user: User) -> None:
    """Reject a transaction that makes a user's services exceed one of the `TOTAL_LIMITS`.

    A user who is already over a limit may still roll back, and scale within the task quota.

    Raises:
        CallError: PERMISSION_DENIED if a limit is exceeded.
    """
    changed = {
        after.id: (before if isinstance(before, Service) else None, after)
        for before, after in tx.rows()
        if isinstance(after, Service) and getattr(before, "spec", None) != after.spec
    }
    if not changed:
        return
    unchanged_specs = [
        row.spec for row in tx.all(Service) if row.owner == user.id and row.id not in changed
    ]
    for total in TOTAL_LIMITS:
        weigh = partial(_weigh, total, tx.count(Node))
        new = sum(weigh(after.spec) for _, after in changed.values())
        old = sum(weigh(before.spec) for before, _ in changed.values() if before is not None)
        if new <= old:
            continue
        option = "tasks" if total.is_per_task else "objects"
        maximum, unchanged = (
            total.factor * getattr(user.quota, option),
            sum(map(weigh, unchanged_specs)),
        )
        if unchanged + new <= maximum:
            continue
        if unchanged + old > maximum and all(
            _is_within_earlier_usage(tx, total, *rows) for rows in changed.values()
        ):
            continue
        raise denied(
            f"{describe_user(user)} would have {unchanged + new} {total.unit}, but the limit is "
            f"{maximum} ({total.factor} times the quota for {option}); an admin can change it: "
            f"skep user limit {user.id} --{option} N"
        )


def _weigh(total: Total, node_count: int, spec: ServiceSpec) -> int:
    tasks = spec.replicas if spec.mode.is_counted else node_count
    return total.measure(spec) * (tasks if total.is_per_task else 1)


def _is_within_earlier_usage(
    view: View, total: Total, before: Service | None, after: Service
) -> bool:
    """Return whether an earlier spec of the service had at least this per-replica usage."""
    amount = total.measure(replace(after.spec, replicas=1))
    earlier = _list_earlier_specs(view, before, after.name, None)
    return any(amount <= total.measure(replace(spec, replicas=1)) for spec in earlier)
