"""The leader's actor that checks tags through nodes, and maintains the `ImageCheck` rows."""

from __future__ import annotations

import asyncio
import logging
import weakref
from collections.abc import Hashable
from functools import partial

from skep.domain.base import SECOND_NS, NodeId, replace
from skep.domain.messages.control import WatchAction
from skep.domain.messages.session import CheckStep, ImageRequest, ImageResponse, RegistryCredentials
from skep.domain.principal import Principal
from skep.domain.rows.image_checks import ImageCheck, RegistryUsage
from skep.domain.rows.objects import Cluster, Registry, Service
from skep.domain.spec.imagename import registry_of
from skep.errors import Retryable
from skep.explain.text import format_utc
from skep.manager.cluster.leader.client import LeaderClient
from skep.manager.controllers.image_checks.core import limits, results, schedule
from skep.manager.database.reconciler.loop import Reconciler
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.store import OutcomeUnknown, Store
from skep.manager.workloads.images.core.lookups import NODES_LIMIT, list_lookup_nodes
from skep.runtime.actor import Mailbox
from skep.runtime.env import Env

log = logging.getLogger(__name__)

# The other keys are the IDs of rows, which contain a slash.
_CHANGED, _SCAN = "changed", "scan"
# A scan reads all services, so changes share one. The periodic scan removes expired usage.
SCAN_DELAY_S, SCAN_PERIOD_S = 1.0, 3600.0
# The number of services or rows between pauses, which keep the leader responsive.
BATCH = 100
# Each deployer has a share, so that a slow registry cannot delay the checks of other users. For
# admins, each registry has one.
CHECKS_LIMIT, CHECKS_PER_SHARE = 32, 3
# With the size of a share, this limits its rate to 12 checks per second.
PAUSE_S = 0.25
# A node takes about a second to reconnect after its session closes or the leader changes.
RECONNECT_S, RECONNECT_ATTEMPTS = 1.0, 5
RESPONSE_MARGIN_S = 2.0
WRITE_RETRY_S = 5.0
# Timers do not follow a wall clock that jumps.
MAX_WAIT_S = 600.0


class ImageChecker(Reconciler):
    """Checks each tag that services use, once for each set of credentials."""

    kinds = frozenset((Cluster, ImageCheck, Registry, Service))

    def __init__(
        self, env: Env, mailbox: Mailbox[Hashable], store: Store, term: int, leader: LeaderClient
    ) -> None:
        super().__init__(env, mailbox, store, term)
        self._leader = leader
        self._uses: dict[str, schedule.TagUse] = {}
        self._running: dict[str, asyncio.Task[None]] = {}
        self._slots = asyncio.Semaphore(CHECKS_LIMIT)
        self._shares = weakref.WeakValueDictionary[Hashable, asyncio.Semaphore]()
        self._next_node = 0

    def all_keys(self) -> tuple[Hashable, ...]:
        """Return the key of the first scan."""
        return (_SCAN,)

    def keys_for(self, change: Change) -> tuple[Hashable, ...]:
        """Return a changed check's key, or schedule a scan if the uses may have changed."""
        row, old = change.row, change.old
        if isinstance(row, ImageCheck):
            return () if change.action is WatchAction.REMOVE else (row.id,)
        if change.action is WatchAction.UPDATE and isinstance(row, Service):
            assert isinstance(old, Service)
            fields = [(item.revision, item.is_removing, item.stack_id) for item in (row, old)]
            return () if fields[0] == fields[1] else (_CHANGED,)
        return (_CHANGED,)

    async def stopped(self) -> None:
        """Cancel the running checks. The next leader repeats them."""
        await super().stopped()
        for task in self._running.values():
            task.cancel()

    async def reconcile(self, key: Hashable) -> None:
        """Scan the services, or start a check if it is due."""
        if key == _SCAN:
            await self._scan()
        elif key not in self._uses:
            self.requeue_after(_SCAN, SCAN_DELAY_S)
        elif (id_ := str(key)) not in self._running:
            self._start_if_due(id_)
        elif self._running[id_].done():
            # If the check has raised an error, the key is retried with backoff.
            self._running.pop(id_).result()
            self._start_if_due(id_)

    async def _scan(self) -> None:
        view, uses = self.store.tables, dict[str, schedule.TagUse]()
        for number, service in enumerate(tuple(view.all(Service)), start=1):
            schedule.add_use(view, service, uses)
            if number % BATCH == 0:
                await self.env.clock.sleep(0.0)
        self._uses = uses
        for id_ in [id_ for id_ in self._running if id_ not in uses]:
            self._running.pop(id_).cancel()
        ids = list({**dict.fromkeys(row.id for row in view.all(ImageCheck)), **uses})
        for start in range(0, len(ids), BATCH):
            batch = {id_: uses.get(id_) for id_ in ids[start : start + BATCH]}
            await self.update_if_due(partial(schedule.sync_checks, uses=batch))
        for usage in tuple(view.all(RegistryUsage)):
            await self.update_if_due(partial(limits.remove_expired, server=usage.id))
        for id_ in uses:
            self.mailbox.send(id_)
        self.requeue_after(_SCAN, SCAN_PERIOD_S)

    def _start_if_due(self, id_: str) -> None:
        view, use = self.store.tables, self._uses[id_]
        check = view.get(ImageCheck, id_)
        if check is None:
            return
        delay_s = (schedule.get_due_at_ns(view, use, check) - self.store.wall_ns) / SECOND_NS
        if delay_s > 0:
            self.requeue_after(id_, min(delay_s + 0.001, MAX_WAIT_S))
        elif principal := use.get_principal(view):
            self._running[id_] = self.env.spawn(f"image-check/{id_}", self._run(check, principal))
            self._running[id_].add_done_callback(lambda _: self.mailbox.send(id_))

    async def _run(self, check: ImageCheck, principal: Principal) -> None:
        owner = registry_of(check.image) if principal.is_admin else principal
        try:
            async with self._shares.setdefault(owner, asyncio.Semaphore(CHECKS_PER_SHARE)):
                async with self._slots:
                    await self._check(check.id, principal)
                await self.env.clock.sleep(PAUSE_S)
        except (Retryable, OutcomeUnknown) as error:
            log.info("image=%s check stored=no why=%s", check.image, error)
            await self.env.clock.sleep(WRITE_RETRY_S)

    async def _check(self, id_: str, principal: Principal) -> None:
        check, started_at_ns = self.store.tables.get(ImageCheck, id_), self.store.wall_ns
        if check is None:
            return
        ask = partial(self._ask, principal)
        node_id, response = await self._read_digest(check, principal)
        check, errors = results.with_digest(check, response, started_at_ns), [response.error]
        if node_id is not None and not check.error:
            if id_ in self._uses and self._uses[id_].needs_platforms(self.store.tables, check):
                charge = partial(limits.charge_fetch, check=check, principal=principal)
                if problem := await self.store.update(charge, term=self.term):
                    check = replace(check, platforms_error=problem)
                else:
                    response = await ask(node_id, check, CheckStep.PLATFORMS)
                    check = results.with_platforms(check, response)
                    errors.append(response.error)
            if schedule.needs_tags(check, started_at_ns):
                response = await ask(node_id, check, CheckStep.TAGS)
                check = results.with_tags(check, response)
                errors.append(response.error)
        problem = check.error or next(filter(None, errors), "")
        write = partial(results.store_result, result=check, has_failed=bool(problem))
        await self.store.update(write, term=self.term)
        log.info("image=%s checked digest=%s problem=%r", check.image, check.digest, problem)

    async def _read_digest(
        self, check: ImageCheck, principal: Principal
    ) -> tuple[NodeId | None, ImageResponse]:
        """Query nodes until one reaches the registry. If none does, return the first failure."""
        failed: dict[NodeId, ImageResponse] = {}
        waits = 0
        while len(failed) < NODES_LIMIT:
            sessions = self._leader.dispatcher
            ids = [row.id for row in list_lookup_nodes(self.store.tables) if row.id not in failed]
            if connected := [id_ for id_ in ids if sessions and sessions.session_of(id_)]:
                self._next_node += 1
                node_id = connected[self._next_node % len(connected)]
                response = await self._ask(principal, node_id, check, CheckStep.DIGEST)
                if not response.is_local:
                    return node_id, response
                failed[node_id] = response
            elif not ids or (waits := waits + 1) > RECONNECT_ATTEMPTS:
                break
            else:
                await self.env.clock.sleep(RECONNECT_S)
        problem = "no node with a Docker engine is available to query the registry"
        return None, next(iter(failed.values()), _as_failure(problem))

    async def _ask(
        self, principal: Principal, node_id: NodeId, check: ImageCheck, step: CheckStep
    ) -> ImageResponse:
        """Have a node perform a step, unless the registry has demanded a pause."""
        view, sessions = self.store.tables, self._leader.dispatcher
        if limits.get_backoff_end_ns(view, check) > self.store.wall_ns:
            return self._describe_backoff(check)
        if limits.has_too_many_records(view, principal):
            return _as_failure("postponed, because too many registries are limiting this user")
        credentials = None
        if login := view.named(Registry, check.credentials_name):
            credentials = RegistryCredentials(
                server=login.name, username=login.username, password=login.password
            )
        request = ImageRequest(
            request_id=self.env.ids.new_id(),
            principal=principal,
            image=f"{check.image}@{check.digest}" if step is CheckStep.PLATFORMS else check.image,
            credentials=credentials,
            check=step,
        )
        try:
            if sessions is None:
                raise Retryable("this manager is not the leader")
            response = await self.env.clock.within(
                step.deadline_s + RESPONSE_MARGIN_S, sessions.query_image(node_id, request)
            )
        except (Retryable, TimeoutError):
            return _as_failure("the node that queries the registry did not respond", is_local=True)
        if response.retry_after_s <= 0:
            return response
        record = partial(
            limits.record_backoff,
            check=check,
            principal=principal,
            retry_after_s=response.retry_after_s,
        )
        await self.store.update(record, term=self.term)
        return self._describe_backoff(check)

    def _describe_backoff(self, check: ImageCheck) -> ImageResponse:
        until = format_utc(limits.get_backoff_end_ns(self.store.tables, check))
        return _as_failure(f"registry {registry_of(check.image)} is rate limited until {until}")


def _as_failure(error: str, *, is_local: bool = False) -> ImageResponse:
    return ImageResponse(request_id="", error=error, is_local=is_local)
