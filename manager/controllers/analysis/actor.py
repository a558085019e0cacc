"""The leader's actor that polls the routers and judges all automatic canary releases."""

from __future__ import annotations

import logging
from collections.abc import Hashable
from dataclasses import dataclass
from functools import partial

from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.analysis import CanaryAnalysis
from skep.domain.rows.canary import CanaryStatus
from skep.domain.rows.objects import Service
from skep.manager.cluster.leader.client import LeaderClient
from skep.manager.cluster.livemetrics.feed import LiveFeed
from skep.manager.controllers.analysis.core import judge, releases
from skep.manager.controllers.analysis.core.judge import PERIOD_S, Action, Decision, Interval
from skep.manager.database.reconciler.loop import Reconciler
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.store import Store
from skep.manager.workloads.resources.core.evidence_sources import find_evidence_source
from skep.runtime.actor import Mailbox
from skep.runtime.env import Env

log = logging.getLogger(__name__)

POLL = "poll"
# Every write wakes the service's watchers, and can conflict with a user's update. A new leader
# repeats at most this much of an analysis.
SAVE_PERIOD_S = 8.0
# A leader that was suspended has not observed anything in that time.
MAX_SPAN_S = 3 * PERIOD_S


@dataclass
class _Progress:
    """The latest analysis of a release, which may be newer than the stored one."""

    release: Hashable
    analysis: CanaryAnalysis
    saved_at: float
    interval: Interval
    share: int = 0


def _is_idle(status: CanaryStatus, analysis: CanaryAnalysis) -> bool:
    """Return whether a release is paused, and has had no requests since its analysis was stored."""
    stored = status.analysis or CanaryAnalysis()
    is_same = stored.expected_successes == analysis.expected_successes
    return status.is_held and is_same and stored.canary == analysis.canary


class CanaryJudge(Reconciler):
    """Advances, promotes, pauses and rolls back automatic canaries. It is idle without one.

    The key `POLL` observes all releases. Each is then decided under its service's ID, so that a
    failing write does not delay the other releases.
    """

    kinds = frozenset((Service,))

    def __init__(
        self, env: Env, mailbox: Mailbox[Hashable], store: Store, term: int, leader: LeaderClient
    ) -> None:
        super().__init__(env, mailbox, store, term)
        self._feed = LiveFeed(env, store, leader)
        self._progress: dict[Hashable, _Progress] = {}
        self._polled_at: float | None = None

    def all_keys(self) -> tuple[Hashable, ...]:
        return (POLL,)

    def keys_for(self, change: Change) -> tuple[Hashable, ...]:
        assert isinstance(change.row, Service), change
        # By the next regular poll, a new canary's failures could be part of its own baseline.
        release = releases.identify_release(change.row)
        earlier = releases.identify_release(change.old) if isinstance(change.old, Service) else None
        return (POLL,) if release and release != earlier else ()

    async def reconcile(self, key: Hashable) -> None:
        if key == POLL:
            await self._poll()
        elif (progress := self._progress.get(key)) is not None:
            service = self.store.tables.get(Service, str(key))
            if service is not None and releases.identify_release(service) == progress.release:
                await self._decide(service, progress)

    async def _poll(self) -> None:
        services = filter(releases.identify_release, self.store.tables.all(Service))
        sources = {row.id: find_evidence_source(self.store.tables, row) for row in services}
        queries = releases.list_queries(sources)
        now = self.env.now()
        span_s = 0.0 if self._polled_at is None else min(now - self._polled_at, MAX_SPAN_S)
        self._polled_at = now if queries else None
        if queries:
            self.requeue_after(POLL, PERIOD_S)
        readings = await self._feed.poll(queries)
        self._progress = {key: value for key, value in self._progress.items() if key in sources}
        tables, span_ns, now_ns = self.store.tables, round(span_s * SECOND_NS), self.store.wall_ns
        for service_id, source in sources.items():
            service = tables.get(Service, service_id)
            if service is not None and releases.identify_release(service):
                seen = releases.build_interval(tables, service, source, readings, span_ns, now_ns)
                self._observe(service, seen)

    def _observe(self, service: Service, interval: Interval) -> None:
        status, release = service.canary, releases.identify_release(service)
        assert status is not None, service
        now_ns, span_ns = self.store.wall_ns, interval.span_ns
        progress = self._progress.get(service.id)
        if progress is None or progress.release != release:
            # The first poll only sets the baseline of the counters.
            stored = status.analysis or CanaryAnalysis()
            self._progress[service.id] = _Progress(
                release, stored, self.env.now(), interval, status.share
            )
            return
        if progress.share != status.share:
            # The new share has applied to only part of the interval.
            interval = interval._replace(span_ns=min(span_ns, max(now_ns - status.since_ns, 1)))
        progress.analysis = judge.observe(progress.analysis, service.spec.canary, status, interval)
        progress.interval, progress.share = interval, status.share
        self.mailbox.send(service.id)

    async def _decide(self, service: Service, progress: _Progress) -> None:
        status, analysis, interval = service.canary, progress.analysis, progress.interval
        assert status is not None, service
        # A write with an unknown outcome may already have advanced the release.
        if not status.share or (analysis.step, progress.share) != (status.step, status.share):
            return
        is_split = not (interval.health_only_reason or interval.dependents)
        if is_split and releases.has_outdated_router(self.store.tables):
            if status.is_held:
                return
            decision = Decision(Action.PAUSE, releases.OUTDATED_ROUTER)
        else:
            decision = judge.decide(analysis, service.spec.canary, status, interval)
            analysis = replace(analysis, summary=judge.summarize(analysis, status, interval))
        if decision.action is Action.WAIT:
            # The first result says what is judged, and its baseline cannot be measured again.
            is_recent = self.env.now() - progress.saved_at < SAVE_PERIOD_S
            if status.analysis and (is_recent or _is_idle(status, analysis)):
                return
        else:
            why = decision.verdict or analysis.summary
            log.info("service=%s canary=%r why=%r", service.name, decision.action.value, why)
        write = partial(
            releases.apply_decision, judged=service, analysis=analysis, decision=decision
        )
        await self.store.update(write, term=self.term)
        progress.saved_at = self.env.now()
