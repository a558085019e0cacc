"""Limits the memory, disk space, agent time and devices of a user's or preview's services.

Costs are measured after expansion, for every mount and every task. A task is charged for the spec
that it runs until it has exited. As with the other quotas, only a change that increases a total is
rejected. For the limits, see `skep.domain.node_limits`.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from skep.domain import bundles, node_limits
from skep.domain.base import SECOND_NS, replace
from skep.domain.checks.secret_variables import ENVIRONMENT_LIMIT_BYTES
from skep.domain.devices import DeviceNeed, list_needs
from skep.domain.options.template_budget import FILES_LIMIT
from skep.domain.options.types import INT64_MAX
from skep.domain.rows.devices import DeviceInventory
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Config, Revision, Secret, Service, Task, revision_id
from skep.domain.rows.stacks import Stack
from skep.domain.rows.users import User
from skep.domain.secret_variables import variable_secrets
from skep.domain.shipping import list_layers
from skep.domain.spec.service import RunSpec, UpdateOrder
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
        self._tasks: dict[str, list[Task]] = {}

    def measure_service(self, cost: Cost, service: Service, min_tasks: int = 0) -> float:
        """Return a service's cost at its latest spec, or with its current tasks if that is more."""
        count = max(quotas.count_tasks(self._view, service), min_tasks)
        tasks = self._list_tasks(service)
        planned = cost.measure(self, service, count) if count else 0
        if cost.is_scarce and (base := quotas.find_rollback_target(self._view, service)):
            planned = max(planned, cost.measure(self, replace(service, spec=base.spec), count))
        if len(tasks) <= count and all(task.revision == service.task_revision for task in tasks):
            return planned
        extra = _count_overlapping(service, tasks) if cost.is_scarce else 0
        missing = cost.measure(self, service, max(count + extra - len(tasks), 0))
        return max(planned, missing + self._measure_tasks(cost, service, tasks))

    def measure_stopping(self, cost: Cost, service: Service) -> float:
        """Return the cost of a service's tasks that have been told to stop, but have not exited."""
        tasks = (task for task in self._list_tasks(service) if not task.is_wanted)
        return self._measure_tasks(cost, service, tasks)

    def _list_tasks(self, service: Service) -> list[Task]:
        """Return the tasks that hold resources, or will. Nobody can stop those of a lost node."""
        if service.id not in self._tasks:
            self._tasks[service.id] = [
                task
                for task in self._view.tasks_of_service(service.id)
                if not task.is_terminal
                and (task.is_wanted or (task.node_id is not None and task.lost_at_ns is None))
            ]
        return self._tasks[service.id]

    def _measure_tasks(self, cost: Cost, service: Service, tasks: Iterable[Task]) -> float:
        total = 0.0
        for number, count in Counter(task.revision for task in tasks).items():
            if (row := self._view.get(Revision, revision_id(service.id, number))) is not None:
                # Only the latest spec reads a queue.
                spec = replace(row.spec, autoscale=None)
                total += cost.measure(self, replace(service, spec=spec), count)
        return total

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
        checks = filter(None, (run.health, run.ready, run.leader, run.safe_to_stop))
        rate = tasks * sum(
            SECOND_NS / max(check.interval_ns, 1) for check in checks if check.test[:1] != ("NONE",)
        )
        if policy is not None and policy.queue is not None:
            rate += SECOND_NS / max(policy.queue.interval_ns, _MIN_QUEUE_INTERVAL_NS)
        return rate

    def measure_devices(self, service: Service, tasks: int) -> float:
        """Return how many devices a service's tasks hold if each runs on the largest node."""
        needs = list_needs(service.spec.task.run.container)
        return tasks * sum(
            need.count or self._count_shared(need) for need in needs if need.is_grantable
        )

    def _count_shared(self, need: DeviceNeed) -> int:
        return max([1, *(len(need.list_candidates(inventory)) for inventory in self._inventories)])

    @cached_property
    def _inventories(self) -> list[DeviceInventory]:
        inventories = (node.description.inventory for node in self._view.all(Node))
        return [inventory for inventory in inventories if inventory.devices]

    def _measure_content(self, service: Service, mounts: Iterable[Mount]) -> int:
        total = 0
        is_planned = service.id in self._planned and self._view.get(Service, service.id) is service
        for project in (mount.project for mount in mounts if mount.project is not None):
            layers = (parts for _, parts in list_layers(project.content))
            total += sum(map(self._measure_bundle, (*layers, project.tracked_content)))
            total += self._pending.get(project.path, 0) if is_planned else 0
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
        if variable_secrets(run):
            value_bytes = max(value_bytes, ENVIRONMENT_LIMIT_BYTES)
        file_bytes = max(value_bytes, *(len(row.spec.data) for row in files))
        inserted = sum(n * (file_bytes if includes else value_bytes) for n, includes in templates)
        return total + min(inserted, FILES_LIMIT)

    def _scan(self, row: Config | Secret) -> tuple[int, bool]:
        """Return a template's number of expressions, and whether one may insert another file."""
        if row.id not in self._templates:
            data = row.spec.data
            self._templates[row.id] = data.count(b"{{"), b"secret" in data or b"config" in data
        return self._templates[row.id]


def _count_overlapping(service: Service, tasks: list[Task]) -> int:
    """Return how many additional tasks a start-first update runs at a time."""
    policy = service.spec.update
    if policy.order is not UpdateOrder.START_FIRST or service.canary is not None:
        return 0
    outdated = sum(task.is_wanted and task.revision != service.task_revision for task in tasks)
    return min(policy.parallelism or outdated, outdated)


class Cost(NamedTuple):
    """A resource of the nodes, and its limits."""

    quota: str
    """The field of `Quota` that limits a user."""
    preview_limit: int
    measure: Callable[[Meter, Service, int], float]
    description: str
    remedy: str
    is_scarce: bool = False
    """Whether even a brief excess matters. A user's previews then get no separate quota, and the
    additional tasks of an update are charged, as is the spec that it would roll back to.
    """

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
    # A preview needs an allowance to use any device.
    Cost(
        "devices",
        INT64_MAX,
        Meter.measure_devices,
        "devices",
        "request fewer devices with 'count', run fewer replicas, or update it stop-first",
        is_scarce=True,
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
    changes: dict[bool, list[_Change]] = {}
    previews: dict[str, list[_Change]] = {}
    for before, after in tx.rows():
        if isinstance(after, Service):
            change = (before if isinstance(before, Service) else None, after)
            stack = _find_preview(tx, after)
            changes.setdefault(stack is not None, []).append(change)
            if stack and not Boundary(tx, stack.name, stack.preview).allows(ALLOWANCE):
                previews.setdefault(stack.name, []).append(change)
    for name, preview_changes in previews.items():
        _check_preview(tx, meter, name, preview_changes)
    if user is not None:
        for is_preview, user_changes in changes.items():
            _check_user(tx, meter, user, user_changes, is_preview=is_preview)


def _find_preview(view: View, service: Service) -> Stack | None:
    stack = view.named(Stack, stack_name(view, service))
    return stack if stack is not None and stack.expires_at_ns is not None else None


def _check_user(
    view: View, meter: Meter, user: User, changes: list[_Change], *, is_preview: bool
) -> None:
    """Check the totals of a user's previews, or of the user's other services."""
    everything = _Account(view, meter, changes, lambda row: row.owner == user.id)
    separate = _Account(
        view,
        meter,
        changes,
        lambda row: row.owner == user.id and (_find_preview(view, row) is not None) == is_preview,
    )
    for cost in COSTS:
        account = everything if cost.is_scarce else separate
        if excess := account.describe_excess(cost, getattr(user.quota, cost.quota)):
            subject = "the previews of " if is_preview and account is separate else ""
            raise denied(
                f"{subject}{describe_user(user)} {excess}. An admin can change the limit: "
                f"skep user limit {user.id} --{cost.quota.removesuffix('_bytes')} N"
            )


def _check_preview(view: View, meter: Meter, name: str, changes: list[_Change]) -> None:
    opt_in = f"To lift the limits of previews, deploy it with --allow {ALLOWANCE}"
    # The autoscaler checks only the quota of a deployer.
    account = _Account(
        view, meter, changes, lambda row: stack_name(view, row) == name, at_max_replicas=True
    )
    for cost in COSTS:
        if excess := account.describe_excess(cost, cost.preview_limit):
            raise denied(f"preview {name!r} {excess}. {opt_in}")
    for before, after in changes:
        limit = after.spec.task.limits.memory_bytes
        is_new = before is None or before.spec.task != after.spec.task
        if limit and is_new and (size_bytes := meter.measure_files(after)) > limit:
            raise denied(
                f"service {after.name!r} would use {data_size(size_bytes)} of node memory per task "
                f"for configs, secrets and project files, but its memory limit is "
                f"{data_size(limit)}; raise that limit, or mount fewer files. {opt_in}"
            )


@dataclass
class _Account:
    """The services that share a limit: the changed services, and all that match `is_included`."""

    view: View
    meter: Meter
    changes: list[_Change]
    is_included: Callable[[Service], bool]
    at_max_replicas: bool = False

    def describe_excess(self, cost: Cost, limit: int) -> str:
        """Explain how the changes exceed a limit, or return "" if they do not."""
        growth, starts_tasks = {}, False
        for before, after in self.changes:
            amount = self._measure(cost, after)
            growth[after.name] = amount - (0 if before is None else self._measure(cost, before))
            is_replaced = before is not None and before.task_revision != after.task_revision
            starts_tasks |= growth[after.name] > 0 or (is_replaced and amount > 0)
        if sum(growth.values()) > 0:
            total = math.fsum(self._measure(cost, row) for row in self._services)
            if total > limit:
                return (
                    f"would use {cost.format(total)} {cost.description} across all tasks, "
                    f"including outdated ones, but the limit is {cost.format(limit)}; in service "
                    f"{max(growth, key=growth.__getitem__)!r}, {cost.remedy}"
                )
        # A change that adds nothing still leaves tasks behind for their stop grace period.
        if starts_tasks:
            total = math.fsum(self.meter.measure_stopping(cost, row) for row in self._services)
            if total > limit:
                return (
                    f"would keep {cost.format(total)} {cost.description} in tasks that are "
                    f"stopping, but the limit is {cost.format(limit)}; wait until they have exited"
                )
        return ""

    @cached_property
    def _services(self) -> list[Service]:
        changed = {after.id for _, after in self.changes}
        return [row for row in self.view.all(Service) if row.id in changed or self.is_included(row)]

    def _measure(self, cost: Cost, service: Service) -> float:
        policy = service.spec.autoscale if self.at_max_replicas else None
        return self.meter.measure_service(cost, service, policy.max_replicas if policy else 0)
