"""Watches a release for crash loops after its rollout has completed.

The watch is separate from the stack's update, so it never delays the update's completion. A crash
loop first makes a service a suspect. Its failure action applies only if no outage explains the
crashes by the time that the managers would have detected one (see `watch_actions`).
"""

from __future__ import annotations

from collections.abc import Iterator

from skep.domain.base import SECOND_NS, replace
from skep.domain.crashes import CrashFinder, find_loops
from skep.domain.releases import is_same_version
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Revision, Service, revision_id
from skep.domain.rows.problems import Phase
from skep.domain.rows.stacks import ReleaseWatch, Stack, StackRevision, stack_revision_id
from skep.domain.rows.updates import StackUpdate
from skep.domain.spec.service import DEFAULT_WATCH_NS
from skep.domain.tasktext import Text
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.resources.core.stack_revisions import record_failure
from skep.manager.workloads.resources.core.status import service_view
from skep.manager.workloads.stacks.core.migrations import describe_run, find_migrations
from skep.manager.workloads.stacks.core.watch_actions import apply_failure_action

# Long enough to detect a lost node, even if the leader was on that node.
CONFIRMATION_NS = 15 * SECOND_NS
# A dependency's health check may need longer to detect an outage.
MAX_CONFIRMATION_NS = 120 * SECOND_NS


def start_watch(tx: Transaction, stack: Stack, update: StackUpdate) -> ReleaseWatch | None:
    """Return the stack's watch once `update` has completed."""
    watch = stack.watch
    if update.base_revision == update.revision:
        # This is not a new release. It resumes a release that the watch has paused, if any.
        if watch is None or watch.revision != stack.revision or not watch.has_paused:
            return watch
        assert watch.release is not None, watch
        for change in watch.release.services:
            if change.name in watch.services:
                record_failure(tx, stack, "", number=change.revision)
        update = replace(watch.release, author=update.author)
    duration_ns = DEFAULT_WATCH_NS if stack.spec.watch_ns is None else stack.spec.watch_ns
    names = tuple(_find_new_versions(tx, stack, update)) if duration_ns else ()
    if not names:
        return None
    return ReleaseWatch(
        revision=stack.revision,
        started_at_ns=tx.now_ns,
        ends_at_ns=tx.now_ns + duration_ns,
        services=names,
        migrations=find_migrations(tx, stack, update),
        release=replace(
            update, services=tuple(replace(change, message="") for change in update.services)
        ),
    )


def record_run(tx: Transaction, service: Service) -> None:
    """Record a service's new one-off run in the watch, because the run may be removed earlier."""
    stack = tx.get(Stack, service.stack_id or "")
    watch = None if stack is None else stack.active_watch
    if stack is not None and watch is not None and describe_run(service) not in watch.migrations:
        migrations = (*watch.migrations, describe_run(service))
        tx.update(replace(stack, watch=replace(watch, migrations=migrations)))


def _find_new_versions(view: View, stack: Stack, update: StackUpdate) -> Iterator[str]:
    """Yield the long-running services that deploys have created or given a new version."""
    for change in update.services:
        row = view.get(StackRevision, stack_revision_id(stack.id, change.revision))
        if row is None or row.restores:
            continue
        service = view.named(Service, change.name)
        if service is None or service.is_removing or service.spec.mode.is_job:
            continue
        if service_view(view, service).phase is Phase.COMPLETED:
            continue
        before = view.get(Revision, revision_id(service.id, change.before or 0))
        if before is None or not is_same_version(before.spec, service.spec):
            yield service.name


def continue_watch(tx: Transaction, stack: Stack, watch: ReleaseWatch) -> int | None:
    """Check a watched release for crash loops, and return the time at which to check it again."""
    # A watch can be long overdue, for example in a cluster that was restored from a backup.
    if tx.now_ns > watch.ends_at_ns + 2 * MAX_CONFIRMATION_NS or _is_replaced(tx, stack, watch):
        _end(tx, stack, watch)
        return None
    own = {spec.name for spec in stack.spec.services}

    def get_service(name: str) -> Service | None:
        # A `StackTransaction` hides the services of other stacks, which can be dependencies too.
        return tx.named(Service, name) if name in own else Transaction.named(tx, Service, name)

    finder = CrashFinder(
        stack.spec,
        watch.services,
        watch.started_at_ns,
        get_service,
        tx.tasks_of_service,
        lambda node_id: tx.get(Node, node_id),
    )
    is_over = tx.now_ns >= watch.ends_at_ns
    candidates = (watch.suspect,) if is_over else (watch.suspect, *watch.services)
    for name in filter(None, dict.fromkeys(candidates)):
        service = tx.named(Service, name)
        if service is None or not (reason := _describe_loop(tx, finder, service)):
            continue
        if name != watch.suspect:
            due_ns = tx.now_ns + _confirmation_ns(finder, service)
            watch = replace(watch, suspect=name, confirms_at_ns=due_ns)
            tx.update(replace(stack, watch=watch))
        if tx.now_ns < watch.confirms_at_ns:
            return watch.confirms_at_ns
        apply_failure_action(tx, stack, replace(watch, suspect="", confirms_at_ns=0), name, reason)
        return None
    if is_over:
        _end(tx, stack, watch)
        return None
    if watch.suspect:
        tx.update(replace(stack, watch=replace(watch, suspect="", confirms_at_ns=0)))
    return watch.ends_at_ns


def _end(tx: Transaction, stack: Stack, watch: ReleaseWatch) -> None:
    ended = replace(watch, is_active=False, release=None, suspect="", confirms_at_ns=0)
    tx.update(replace(stack, watch=ended))


def _is_replaced(view: View, stack: Stack, watch: ReleaseWatch) -> bool:
    """Return whether a service has been given another version without a stack deploy."""
    for spec in stack.spec.services:
        service = view.named(Service, spec.name)
        update = None if service is None else service.update
        if service is None or update is None or update.started_at_ns < watch.started_at_ns:
            continue
        if not is_same_version(spec, service.spec):
            return True
    return False


def _describe_loop(view: View, finder: CrashFinder, service: Service) -> Text:
    """Describe a service's crash loop, or return "" if it is within `max_failure_ratio`."""
    crashes = [] if service.is_removing else finder.find_crashes(service)
    if not crashes:
        return ""
    tasks = tuple(view.tasks_of_service(service.id))
    loops = find_loops(crashes, tasks)
    spec = service.spec
    slots = spec.replicas if spec.mode.is_counted else len({task.slot for task in tasks})
    if not slots or len(loops) / slots <= (spec.update.max_failure_ratio or 0):
        return ""
    chain = max(loops.values(), key=len)
    name, error = chain[-1].name, chain[-1].status.error or "exit code 0"
    return f"{name} is in a crash loop ({len(chain)} crashes after the rollout): " + error


def _confirmation_ns(finder: CrashFinder, service: Service) -> int:
    """Return how long it may take to detect an outage that explains a service's crashes."""
    runs = (other.spec.task.run for other in finder.find_dependencies(service.spec))
    checks = (check for run in runs for check in run.startup_checks if check.test != ("NONE",))
    detection_ns = max(
        (check.retries * check.interval_ns + check.timeout_ns for check in checks),
        default=0,
    )
    return min(max(CONFIRMATION_NS, detection_ns), MAX_CONFIRMATION_NS)
