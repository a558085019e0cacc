"""The leader's actor for automatic image updates. The rules are in `core.plan`."""

from __future__ import annotations

import logging
from collections.abc import Callable, Hashable

from skep.client.errors import ClientError, OutcomeUnknown, Unavailable
from skep.domain.base import SECOND_NS
from skep.domain.identity import Delegation
from skep.domain.rows.auto_updates import IMAGE_UPDATE, AutoUpdateState
from skep.domain.rows.backups import BackupSettings
from skep.domain.rows.image_checks import ImageCheck
from skep.domain.rows.objects import Cluster, Service
from skep.domain.rows.stacks import Stack
from skep.domain.spec.service import StackSpec
from skep.manager.cluster.delegation import Connect
from skep.manager.controllers.auto_update.core.failures import get_tag
from skep.manager.controllers.auto_update.core.plan import (
    Plan,
    Update,
    plan_updates,
    record_error,
    record_plan,
)
from skep.manager.controllers.auto_update.core.release import NOT_DUE
from skep.manager.database.reconciler.loop import Reconciler
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import Store
from skep.manager.workloads.resources.core.stack_revisions import TEXT_LIMIT
from skep.runtime.actor import Mailbox
from skep.runtime.env import Env

log = logging.getLogger(__name__)

# Changes to tasks and operations cause no pass, so an update that waits for them polls.
WAITING_PERIOD_S = 10.0
# A check can expire, and the wall clock can jump.
IDLE_PERIOD_S = 60.0
RETRY_S = 1.0


class AutoUpdater(Reconciler):
    """Releases the images that tags have moved to. Its keys are stack IDs."""

    kinds = frozenset((BackupSettings, Cluster, ImageCheck, Service, Stack))
    # A deploy waits for its author's rate limit, which must not delay the other stacks.
    max_concurrent_keys = 8

    def __init__(  # noqa: PLR0913
        self,
        env: Env,
        keys: Mailbox[Hashable],
        store: Store,
        term: int,
        *,
        connect: Connect,
        awaits_nodes: Callable[[], bool] = bool,
    ) -> None:
        super().__init__(env, keys, store, term)
        self._connect = connect
        self._awaits_nodes = awaits_nodes
        self._tags: dict[Hashable, set[str]] = {}

    def all_keys(self) -> tuple[Hashable, ...]:
        rows = (row for row in self.store.tables.all(Service) if _is_managed(row))
        return tuple(dict.fromkeys(row.stack_id for row in rows))

    def keys_for(self, change: Change) -> tuple[Hashable, ...]:
        match row := change.row:
            case Service():
                return (row.stack_id,) if _is_managed(row) or row.stack_id in self._tags else ()
            case Stack():
                return (row.id,) if row.id in self._tags else ()
            case ImageCheck():
                return tuple(key for key, tags in self._tags.items() if row.image in tags)
            case _:
                return tuple(self._tags)

    async def reconcile(self, key: Hashable) -> None:
        plans: list[tuple[str, Plan]] = []

        def write(tx: Transaction) -> None:
            plans.clear()
            if (stack := tx.get(Stack, str(key))) is not None:
                plan = plan_updates(tx, stack, tx.now_ns)
                record_plan(tx, stack, plan)
                plans.append((stack.name, plan))

        await self.update_if_due(write)
        self._tags.pop(key, None)
        for name, plan in plans:
            if tags := {get_tag(row.spec) for row in plan.services if row.spec.auto_update}:
                self._tags[key] = tags
                self.requeue_after(key, _find_delay_s(plan, self.store.wall_ns))
            # Only the nodes can tell that the managers were reverted, and have forgotten failures.
            if plan.update is not None and not self._awaits_nodes():
                await self._release(name, plan.update)

    async def _release(self, stack: str, update: Update) -> None:
        delegation = Delegation(action=IMAGE_UPDATE, stack=stack)
        try:
            client = self._connect(update.author, delegation)
            response = await client.stacks.deploy(StackSpec(name=stack), partial=True)
        except (Unavailable, OutcomeUnknown) as error:
            log.info("stack=%s image update is retried why=%s", stack, error.message)
        except ClientError as error:
            if NOT_DUE not in error.details:
                text = error.message[:TEXT_LIMIT]
                log.warning("stack=%s image update was rejected why=%s", stack, text)
                await self.store.update(lambda tx: record_error(tx, update, text), term=self.term)
        else:
            log.info("stack=%s revision=%d is an image update", stack, response.stack.revision)


def _is_managed(service: Service) -> bool:
    is_used = service.spec.auto_update is not None or service.auto_update is not None
    return is_used and service.stack_id is not None


def _find_delay_s(plan: Plan, now_ns: int) -> float:
    """Return the time until a plan may change without a write."""
    delays = [IDLE_PERIOD_S]
    for status in plan.statuses.values():
        if status.state is AutoUpdateState.WAITING and status.due_at_ns:
            delays.append(WAITING_PERIOD_S)
        elif status.due_at_ns:
            delays.append(max((status.due_at_ns - now_ns) / SECOND_NS, RETRY_S))
    return min(delays)
