"""Watches a release for crash loops after its rollout has completed.

The release is committed by then, so the watch never delays a client that waits for it. A crash
loop first makes a service a suspect. Its failure action applies only if no outage explains the
crashes by the time that the managers would have detected one.
"""

from __future__ import annotations

from collections.abc import Iterator

from skep.domain.base import SECOND_NS, replace
from skep.domain.crashes import CrashFinder, find_loops
from skep.domain.releases import is_same_version
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service
from skep.domain.rows.problems import Phase
from skep.domain.rows.releases import Release, ReleaseKind
from skep.domain.rows.stacks import ReleaseWatch, Stack, StackRevision, stack_revision_id
from skep.domain.rows.states import TaskState
from skep.domain.spec.hooks import per_replica
from skep.domain.spec.order import optional_dependencies
from skep.domain.spec.service import DEFAULT_WATCH_NS, FailureAction, RestartCondition
from skep.domain.tasktext import Text
from skep.explain.text import join_names
from skep.manager.database.store.core.authors import author_of
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.timeline import read_timeline
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services.oneoffs import is_queue_watcher, runs_of
from skep.manager.workloads.resources.core.stack_revisions import record_failure
from skep.manager.workloads.resources.core.status import service_view
from skep.manager.workloads.stacks.core.releases import records, rollback
from skep.manager.workloads.stacks.core.releases.downgrades import StorageHistory

# Long enough to detect a lost node, even if the leader was on that node.
CONFIRMATION_NS = 15 * SECOND_NS
# A dependency's health check may need longer to detect an outage.
MAX_CONFIRMATION_NS = 120 * SECOND_NS


def start(tx: Transaction, stack: Stack, release: Release) -> Release:
    """Return a release that has just been committed with its watch, if it needs one."""
    duration_ns = DEFAULT_WATCH_NS if stack.spec.watch_ns is None else stack.spec.watch_ns
    is_watched = duration_ns and release.kind is ReleaseKind.DEPLOY
    if not is_watched or not (names := tuple(_find_new_versions(tx, release))):
        return release
    watch = ReleaseWatch(
        revision=release.number,
        started_at_ns=tx.now_ns,
        ends_at_ns=tx.now_ns + duration_ns,
        services=names,
        migrations=_find_migrations(tx, stack, release),
        can_act=release.status.base_revision is not None,
    )
    return replace(release, watch=watch)


def clear_pause(tx: Transaction, stack_id: str, *, restart: bool) -> None:
    """End the pauses that watches have caused. With `restart`, their releases get another try."""
    for release in tx.releases_of(stack_id):
        if release.watch is not None and release.status.state.is_paused:
            release = records.as_committed(release, tx.now_ns)
            if restart:
                stack = records.get_stack(tx, stack_id)
                record_failure(tx, stack, "", number=release.number)
                release = records.with_status(
                    release, failed="", partial=None, author=author_of(tx)
                )
                release = start(tx, stack, release)
            records.save(tx, release)


def record_run(tx: Transaction, service: Service) -> None:
    """Record a service's new one-off run in the watches, because it may be removed before them."""
    for release in tx.releases_of(service.stack_id or ""):
        if release.watch is not None and release.is_watched:
            migrations = dict.fromkeys((*release.watch.migrations, _describe_run(service)))
            _save(tx, release, migrations=tuple(migrations))


def _save(tx: Transaction, release: Release, **changes: object) -> None:
    assert release.watch is not None, release.id
    records.save(tx, replace(release, watch=replace(release.watch, **changes)))


def _find_new_versions(view: View, release: Release) -> Iterator[str]:
    """Yield the long-running services that a release has created or given a new version."""
    for change in release.changes:
        service = records.find_service(view, release.stack_id, change.name)
        if service is None or service.spec.mode.is_job:
            continue
        is_same = change.revision and change.before and is_same_version(change.before, service.spec)
        if not is_same and service_view(view, service).phase is not Phase.COMPLETED:
            yield service.name


def check(tx: Transaction, stack: Stack, release: Release) -> int | None:
    """Check a watched release for crash loops, and return the time at which to check it again."""
    watch = release.watch
    assert watch is not None, release.id
    timeline = read_timeline(tx)
    ends_at_ns = timeline.add(watch.started_at_ns, watch.ends_at_ns - watch.started_at_ns)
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
    is_over = tx.now_ns >= ends_at_ns
    candidates = (watch.suspect,) if is_over else (watch.suspect, *watch.services)
    for name in (name for name in dict.fromkeys(candidates) if name in watch.services):
        service = tx.named(Service, name)
        if service is None or not (reason := _describe_loop(tx, finder, service)):
            continue
        delay_ns = _confirmation_ns(finder, service)
        if name != watch.suspect:
            _save(tx, release, suspect=name, confirms_at_ns=tx.now_ns + delay_ns)
            return tx.now_ns + delay_ns
        if tx.now_ns < (due_ns := timeline.add(watch.confirms_at_ns - delay_ns, delay_ns)):
            return due_ns
        watch = replace(watch, suspect="", confirms_at_ns=0, failure=reason)
        _apply_failure_action(tx, stack, replace(release, watch=watch), service, reason)
        return None
    if is_over:
        records.save(tx, records.as_committed(release, tx.now_ns))
        return None
    _save(tx, release, suspect="", confirms_at_ns=0)
    return ends_at_ns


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


def _apply_failure_action(
    tx: Transaction, stack: Stack, release: Release, service: Service, reason: Text
) -> None:
    """Roll back, pause or only report a release, because a service is in a crash loop."""
    watch, name, action = release.watch, service.name, service.spec.update.failure_action
    assert watch is not None, release.id
    is_optional = name in optional_dependencies(stack.spec.dependencies)
    if action is FailureAction.CONTINUE or is_optional or not watch.can_act:
        record_failure(tx, stack, reason, is_fatal=False, number=release.number)
        _save(tx, release, services=tuple(other for other in watch.services if other != name))
    else:
        rollback.fail(tx, release, name, reason, _find_obstacle(tx, stack, release))


def _find_obstacle(view: View, stack: Stack, release: Release) -> str:
    """Return why it is too late to roll a committed release back, or "" if it is not."""
    if migrations := sorted(_find_migrations(view, stack, release)):
        return f"the release ran {join_names(migrations)}, which may have migrated data"
    base = view.get(StackRevision, stack_revision_id(stack.id, release.predecessor))
    if base is not None and base.abandoned_at_ns is not None and base.outcome is None:
        return f"revision {base.number} failed too"
    history = StorageHistory(view, stack)
    added = [change.after for change in release.changes if change.after and not change.before]
    for old in (change.before for change in release.changes if change.before and not change.after):
        if any(history.is_shared(old, new) for new in added):
            return f"another service has taken over the data of {old.name}"
    return ""


def _find_migrations(view: View, stack: Stack, release: Release) -> tuple[str, ...]:
    """Return the jobs, one-shot services, hooks and one-off runs since a release started.

    Skep cannot know what a command does. A needless pause is harmless compared with running an old
    version on migrated data, so everything that is commonly used for migrations counts.
    """
    since_ns = release.opened_at_ns
    later = (row for row in view.releases_of(stack.id) if row.number >= release.number)
    changed = release.status.list_names().union(*(row.list_names() for row in later))

    def find(service: Service) -> Iterator[str]:
        is_changed = service.name in changed
        if _has_run(view, service, since_ns, is_changed=is_changed):
            yield service.name
        if is_changed and per_replica(service.spec.task.run.pre_start):
            yield f"the pre_start hook of {service.name}"
        runs = (run for run in runs_of(view, service) if not is_queue_watcher(run))
        if any(run.created_at_ns >= since_ns for run in runs):
            yield _describe_run(service)

    services = (view.named(Service, spec.name) for spec in stack.spec.services)
    names = (name for service in services if service for name in find(service))
    return tuple(dict.fromkeys((*(release.watch.migrations if release.watch else ()), *names)))


def _describe_run(service: Service) -> str:
    """Return the entry in `ReleaseWatch.migrations` for the one-off runs of a service."""
    return f"'skep run {service.name}'"


def _has_run(view: View, service: Service, since_ns: int, *, is_changed: bool) -> bool:
    """Return whether a service is a one-shot service or a job, and has run outside a schedule."""
    spec = service.spec
    if service.job is not None:
        return any(
            run.planned_at_ns is None and run.started_at_ns >= since_ns for run in service.job.runs
        )
    is_restarted = spec.task.restart.condition is RestartCondition.ANY
    if is_restarted and not spec.may_complete:
        return False
    tasks = view.tasks_of_service(service.id)
    completed = [task for task in tasks if task.status.state is TaskState.COMPLETE]
    if is_changed:
        # It may still be running, or have taken too long to count as done.
        return bool(completed or service.done_revision)
    return any(
        task.created_at_ns >= since_ns and (task.is_done or not is_restarted) for task in completed
    )
