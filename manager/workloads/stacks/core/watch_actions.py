"""Applies a service's failure action when the watch after a release confirms a crash loop.

A rollback follows the same rules as during the rollout (see `stack_rollback`). However, the release
has completed by now, so what it replaced may be gone. If the previous revision cannot be restored
safely, the stack is paused instead.
"""

from __future__ import annotations

import dataclasses

from skep.domain.base import replace
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import ReleaseWatch, Stack
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.order import optional_dependencies
from skep.domain.spec.service import FailureAction
from skep.domain.tasktext import Text
from skep.explain.text import join_names
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services import revisions
from skep.manager.workloads.resources.core.stack_revisions import record_failure
from skep.manager.workloads.stacks.core import partial_rollback
from skep.manager.workloads.stacks.core.migrations import find_migrations
from skep.manager.workloads.stacks.core.reversal import Reversal, plan_reversal
from skep.manager.workloads.stacks.core.stack_rollback import (
    find_conflict,
    mark_failed_images,
    start_rollback,
)


def apply_failure_action(
    tx: Transaction, stack: Stack, watch: ReleaseWatch, name: str, reason: Text
) -> None:
    """Roll back, pause or only report a release, because service `name` is in a crash loop."""
    release, service = watch.release, tx.named(Service, name)
    assert release is not None, watch
    assert service is not None, name
    action = service.spec.update.failure_action
    is_optional = name in optional_dependencies(stack.spec.dependencies)
    change = next(change for change in release.services if change.name == name)
    if action is FailureAction.CONTINUE or is_optional or release.base_revision is None:
        record_failure(tx, stack, reason, is_fatal=False, number=change.revision)
        remaining = tuple(other for other in watch.services if other != name)
        tx.update(replace(stack, watch=replace(watch, services=remaining, failure=reason)))
        return
    failed = replace(release, failed=name, reason=reason, finished_at_ns=tx.now_ns)
    reversal = plan_reversal(tx, stack, failed)
    mark_failed_images(tx, stack, failed, reversal)
    if action is FailureAction.PAUSE or change.keep_on_failure:
        pause_release(tx, stack, watch, name, reason)
    elif obstacle := _find_obstacle(tx, stack, watch, reversal):
        pause_release(tx, stack, watch, name, reason + f"; not rolled back because {obstacle}")
    else:
        assert reversal is not None, release
        record_failure(tx, stack, reason, number=change.revision)
        watch = replace(watch, is_active=False, release=None, failure=reason)
        # A deploy that interrupts the rollback must not fall back to the failed release.
        stack = replace(stack, watch=watch, complete_revision=reversal.base.number)
        # The other deploys have completed.
        start_rollback(tx, stack, failed, dataclasses.replace(reversal, remaining=None))


def pause_release(
    tx: Transaction, stack: Stack, watch: ReleaseWatch, name: str, reason: Text
) -> None:
    """Mark a release as failed, without changing its services."""
    assert watch.release is not None, watch
    changes = (change for change in watch.release.services if change.name == name)
    record_failure(tx, stack, reason, number=next((change.revision for change in changes), 0))
    # The release's changes are complete. If the next deploy inherited them and failed, its rollback
    # would revert them too.
    update = replace(
        watch.release,
        state=UpdateState.PAUSED,
        services=(),
        removed=(),
        failed=name,
        reason=reason,
        message=f"paused because {name} failed: " + reason,
        finished_at_ns=tx.now_ns,
    )
    watch = replace(watch, is_active=False, suspect="", confirms_at_ns=0, failure=reason)
    tx.update(replace(stack, update=update, watch=watch))


def _find_obstacle(
    tx: Transaction, stack: Stack, watch: ReleaseWatch, reversal: Reversal | None
) -> str:
    """Return why a release must not be rolled back automatically, or "" if it may be."""
    release = watch.release
    assert release is not None, watch
    if migrations := sorted({*watch.migrations, *find_migrations(tx, stack, release)}):
        return f"the release ran {join_names(migrations)}, which may have migrated data"
    if reversal is None:
        return "the previous revision is no longer retained"
    release, base = reversal.update, reversal.base
    if conflict := find_conflict(tx, stack, reversal):
        return conflict
    if base.abandoned_at_ns is not None:
        return f"revision {base.number} failed too"
    plan = partial_rollback.plan_rollback(tx, stack, release, base)
    changed = {change.name: change.before for change in release.services}
    names = [spec.name for spec in stack.spec.services]
    for spec in plan.spec.services:
        if spec.name in plan.retained or spec.name not in (*changed, *release.removed):
            continue
        if spec.name in release.removed and any(
            partial_rollback.is_handed_over(tx, spec, new)
            for new in stack.spec.services
            if new.name in changed and changed[new.name] is None
        ):
            return f"another service has taken over the data of {spec.name}"
        leaving = (*names, *release.removed)
        blocker = revisions.published_port_conflict(tx, spec, leaving)
        blocker = blocker or revisions.missing_network(tx, spec)
        if problem := (blocker[1] if blocker else revisions.missing_file(tx, spec)):
            return f"{spec.name} cannot be restored: {problem}"
    return ""
