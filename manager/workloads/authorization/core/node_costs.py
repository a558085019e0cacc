"""Limits the memory, disk space and agent time that nodes spend on a user's or preview's services.

Costs are measured after expansion, for every mount and every task. As with the other quotas, only
a change that increases a total is rejected. For the limits, see `skep.domain.node_limits`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import NamedTuple

from skep.domain import bundles, node_limits
from skep.domain.base import SECOND_NS
from skep.domain.options.template_budget import FILES_LIMIT
from skep.domain.rows.objects import Config, Secret, Service
from skep.domain.rows.stacks import Stack
from skep.domain.rows.users import User
from skep.domain.spec.service import RunSpec
from skep.domain.spec.storage import FileReference, Mount, MountKind
from skep.domain.tmpfs import measure_tmpfs_volume, with_default_size
from skep.explain.text import data_size
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services.revisions import stack_name
from skep.manager.workloads.authorization.core.ownership import denied, describe_user
from skep.manager.workloads.authorization.core.previews.boundary import Boundary
from skep.manager.workloads.resources.core import quotas

ALLOWANCE = "option:quota"
"""Exempts a preview from its own limits. Its deployer's quota still applies."""

# Templates can insert names, IDs and addresses, none of which is longer.
_FIELD_BYTES = 256
# The autoscaler rounds the interval of a queue up to this.
_MIN_QUEUE_INTERVAL_NS = 5 * SECOND_NS


class Meter:
    """Measures services.

    `pending` has the expanded size of each project path that a plan has not uploaded. It applies to
    the services that the plan has written.
    """

    def __init__(self, tx: Transaction, pending: Mapping[str, int]) -> None:
        self._view = tx
        self._pending = pending
        self._planned = {row.id for _, row in tx.rows() if row is not None and pending}
        self._templates: dict[str, tuple[int, bool]] = {}

    def measure_memory(self, service: Service, tasks: int) -> float:
        """Return the bytes of memory that a service's tasks need outside their own cgroups."""
        mounts = map(with_default_size, service.spec.task.run.mounts)
        volumes = sum(measure_tmpfs_volume(mount) or 0 for mount in mounts)
        return tasks * (volumes + self.measure_files(service))

    def measure_files(self, service: Service) -> int:
        """Return the bytes of configs, secrets and project files that a node writes per task."""
        run = service.spec.task.run
        copies = (mount for mount in run.mounts if mount.kind is MountKind.TMPFS)
        return self._measure_references(run) + self._measure_content(service, copies)

    def measure_disk(self, service: Service, tasks: int) -> float:
        """Return the bytes of a service's logs and seeds. Each task may be on a separate node."""
        seeded = (m for m in service.spec.task.run.mounts if m.kind is MountKind.VOLUME)
        return tasks * (quotas.measure_logs(service) + self._measure_content(service, seeded))

    def measure_checks(self, service: Service, tasks: int) -> float:
        """Return how many checks and queue reads a service runs per second."""
        run, policy = service.spec.task.run, service.spec.autoscale
        checks = (check for check in (run.health, run.ready, run.leader) if check is not None)
        rate = tasks * sum(
            SECOND_NS / max(check.interval_ns, 1) for check in checks if check.test[:1] != ("NONE",)
        )
        if policy is not None and policy.queue is not None:
            rate += SECOND_NS / max(policy.queue.interval_ns, _MIN_QUEUE_INTERVAL_NS)
        return rate

    def _measure_content(self, service: Service, mounts: Iterable[Mount]) -> int:
        total = 0
        is_planned = service.id in self._planned and self._view.get(Service, service.id) is service
        for project in (mount.project for mount in mounts if mount.project is not None):
            paths = {project.root or project.path, project.path}
            stored = sum(map(self._measure_bundle, (project.content, project.subpath_content)))
            total += stored + sum(self._pending.get(path, 0) for path in paths if is_planned)
        return total

    def _measure_bundle(self, parts: tuple[FileReference, ...]) -> int:
        first = self._view.get(Secret, parts[0].id) if parts else None
        return 0 if first is None else bundles.read_expanded_bytes(first.spec.data)

    def _measure_references(self, run: RunSpec) -> int:
        """Return an upper bound for the size of a task's configs and secrets."""
        rows: list[Config | Secret | None] = [self._view.get(Config, use.id) for use in run.configs]
        rows += (self._view.get(Secret, use.id) for use in run.secrets)
        files = [row for row in rows if row is not None]
        total = sum(node_limits.file_cost_bytes(len(row.spec.data)) for row in files)
        templates = [self._scan(row) for row in files if row.spec.is_template]
        if not templates:
            return total
        values = (len(value.encode()) for _, value in (*run.env, *run.container.labels))
        value_bytes = max((_FIELD_BYTES, *values))
        file_bytes = max(value_bytes, *(len(row.spec.data) for row in files))
        inserted = sum(n * (file_bytes if includes else value_bytes) for n, includes in templates)
        return total + min(inserted, FILES_LIMIT)

    def _scan(self, row: Config | Secret) -> tuple[int, bool]:
        """Return a template's number of expressions, and whether one may insert another file."""
        if row.id not in self._templates:
            data = row.spec.data
            self._templates[row.id] = data.count(b"{{"), b"secret" in data or b"config" in data
        return self._templates[row.id]


class Cost(NamedTuple):
    """A resource of the nodes, and its limits."""

    quota: str
    """The field of `Quota` that limits a user."""
    preview_limit: int
    measure: Callable[[Meter, Service, int], float]
    description: str
    remedy: str

    def format(self, amount: float) -> str:
        """Format an amount of the resource."""
        count = math.ceil(amount)
        if not self.quota.endswith("_bytes"):
            return str(count)
        return data_size(count) if count < 2**30 else f"{count / 2**30:.2f} GiB"


COSTS = (
    Cost(
        "memory_bytes",
        node_limits.PREVIEW_MEMORY_BYTES,
        Meter.measure_memory,
        "of node memory for configs, secrets, project files and tmpfs volumes",
        "mount fewer or smaller files, or build them into the image",
    ),
    Cost(
        "disk_bytes",
        node_limits.PREVIEW_DISK_BYTES,
        Meter.measure_disk,
        "of node disk space for logs and seeded volumes",
        "lower the logging options max-size and max-file",
    ),
    Cost(
        "checks",
        node_limits.PREVIEW_CHECKS_PER_S,
        Meter.measure_checks,
        "checks per second",
        "use longer intervals",
    ),
)

_Change = tuple[Service | None, Service]


def check_costs(
    tx: Transaction, user: User | None, pending: Mapping[str, int] | None = None
) -> None:
    """Reject a transaction that takes its author or a preview beyond one of the `COSTS`.

    `user` is the transaction's author, if that is a limited user. For `pending`, see `Meter`.

    Raises:
        CallError: PERMISSION_DENIED if a limit is exceeded.
    """
    meter = Meter(tx, pending or {})
    changes: list[_Change] = []
    previews: dict[str, list[_Change]] = {}
    for before, after in tx.rows():
        if isinstance(after, Service):
            changes.append((before if isinstance(before, Service) else None, after))
            stack = tx.named(Stack, name := stack_name(tx, after))
            is_preview = stack is not None and stack.expires_at_ns is not None
            if stack and is_preview and not Boundary(tx, name, stack.preview).allows(ALLOWANCE):
                previews.setdefault(name, []).append(changes[-1])
    for name, preview_changes in previews.items():
        _check_preview(tx, meter, name, preview_changes)
    if user is not None:
        _check_user(tx, meter, user, changes)


def _check_user(view: View, meter: Meter, user: User, changes: list[_Change]) -> None:
    for cost in COSTS:
        limit = getattr(user.quota, cost.quota)
        excess = _find_excess(
            view,
            partial(_measure, view, meter, cost),
            limit,
            changes,
            lambda row: row.owner == user.id,
        )
        if excess is not None:
            raise denied(
                f"{describe_user(user)} {_explain(cost, limit, *excess)}. An admin can change the "
                f"limit: skep user limit {user.id} --{cost.quota.removesuffix('_bytes')} N"
            )


def _check_preview(view: View, meter: Meter, name: str, changes: list[_Change]) -> None:
    def measure(cost: Cost, row: Service) -> float:
        # The autoscaler checks only the quota of a deployer.
        policy = row.spec.autoscale
        return _measure(view, meter, cost, row, 0 if policy is None else policy.max_replicas)

    opt_in = f"To lift the limits of previews, deploy it with --allow {ALLOWANCE}"
    for cost in COSTS:
        excess = _find_excess(
            view,
            partial(measure, cost),
            cost.preview_limit,
            changes,
            lambda row: stack_name(view, row) == name,
        )
        if excess is not None:
            raise denied(
                f"preview {name!r} {_explain(cost, cost.preview_limit, *excess)}. {opt_in}"
            )
    for before, after in changes:
        limit = after.spec.task.limits.memory_bytes
        is_new = before is None or before.spec.task != after.spec.task
        if limit and is_new and (size_bytes := meter.measure_files(after)) > limit:
            raise denied(
                f"service {after.name!r} would use {data_size(size_bytes)} of node memory per task "
                f"for configs, secrets and project files, but its memory limit is "
                f"{data_size(limit)}; raise that limit, or mount fewer files. {opt_in}"
            )


def _measure(view: View, meter: Meter, cost: Cost, service: Service, min_tasks: int = 0) -> float:
    tasks = max(quotas.count_tasks(view, service), min_tasks)
    return cost.measure(meter, service, tasks) if tasks else 0


def _find_excess(
    view: View,
    measure: Callable[[Service], float],
    limit: int,
    changes: list[_Change],
    is_included: Callable[[Service], bool],
) -> tuple[float, str] | None:
    """Return the new total and the service that grows most, if the changes exceed a limit."""
    new = {after.id: measure(after) for _, after in changes}
    growth = {
        after.name: new[after.id] - (0 if before is None else measure(before))
        for before, after in changes
    }
    if sum(growth.values()) <= 0:
        return None
    unchanged = (row for row in view.all(Service) if row.id not in new and is_included(row))
    total = math.fsum((*new.values(), *map(measure, unchanged)))
    return (total, max(growth, key=growth.__getitem__)) if total > limit else None


def _explain(cost: Cost, limit: int, total: float, service: str) -> str:
    return (
        f"would use {cost.format(total)} {cost.description} across all tasks, but the limit is "
        f"{cost.format(limit)}; in service {service!r}, {cost.remedy}"
    )
