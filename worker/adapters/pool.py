"""Reconciles this node's part of the cluster's built-in storage; see `Gluster`."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

from skep.domain.base import Pairs
from skep.domain.identity import IssuedIdentity
from skep.domain.messages.session import NodeDirective
from skep.domain.rows.pool import (
    PROGRAM_ATTRIBUTE,
    REPORT_ATTRIBUTE,
    UNCONFINED_ATTRIBUTE,
    StorageDirective,
    format_report,
)
from skep.errors import CallError, Retryable
from skep.runtime.backoff import next_delay
from skep.runtime.env import Env
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.storage.adapters.gluster import Gluster, ReconcileResult

log = logging.getLogger(__name__)

# The normal period matches the node's storage check. It backs off to the maximum while
# reconciliation fails.
PERIOD_S, MAX_PERIOD_S = 2.0, 10.0
REMOUNTED = "shared storage was remounted because its client exited"


class PoolReconciler:
    """Reconciles the built-in storage every few seconds and whenever the directive changes.

    `on_remounted` is called with the reason when tasks have lost their volumes. `certify` requests
    a GlusterFS certificate for a public key from the managers, and raises CallError on failure.
    """

    def __init__(
        self,
        env: Env,
        gluster: Gluster,
        on_remounted: Callable[[str], None],
        certify: Callable[[bytes], Awaitable[IssuedIdentity]] | None = None,
    ) -> None:
        self._certify = certify
        self._env = env
        self._gluster = gluster
        self._on_remounted = on_remounted
        self._work = BackgroundWork(env, "pool", 1)
        self._desired: StorageDirective | None = None
        self._changed = asyncio.Event()
        self._outcome = ReconcileResult(None)

    def apply_directive(self, directive: NodeDirective) -> None:
        """Apply the leader's directive for this node."""
        if directive.storage is not None and directive.storage != self._desired:
            self._desired = directive.storage
            self._changed.set()

    @property
    def why_not_ready(self) -> str:
        """The reason the storage is unusable, or "" if there is no known problem."""
        return self._outcome.problem

    @property
    def notes(self) -> Pairs:
        """The node attributes that describe the built-in storage."""
        program = self._gluster.program
        notes: Pairs = ((PROGRAM_ATTRIBUTE, program),) if program else ()
        if self._outcome.report is not None:
            notes += ((REPORT_ATTRIBUTE, format_report(self._outcome.report)),)
        if self._outcome.unconfined_reason:
            notes += ((UNCONFINED_ATTRIBUTE, self._outcome.unconfined_reason),)
        return notes

    async def run(self) -> None:
        """Reconcile the storage until canceled."""
        self._desired = self._desired or await self._work.in_thread(self._gluster.load)
        period_s = PERIOD_S
        while True:
            if (desired := self._desired) is not None:
                self._changed.clear()
                await self._reconcile(desired)
                is_healthy = not self._outcome.problem
                period_s = (
                    PERIOD_S if is_healthy else next_delay(period_s, MAX_PERIOD_S, factor=1.5)
                )
            try:
                await self._env.clock.within(period_s, self._changed.wait())
            except TimeoutError:
                continue

    async def _reconcile(self, desired: StorageDirective) -> None:
        try:
            await self._work.in_thread(self._gluster.save, desired)
            await self._update_certificate()
            outcome = await self._work.in_thread(self._gluster.reconcile, desired)
        except (Retryable, OSError) as error:
            # Discard the previous report, which no longer reflects the state of the replicas.
            outcome = ReconcileResult(None, str(error))
        if outcome.problem and outcome.problem != self._outcome.problem:
            log.warning("storage=not ready why=%s", outcome.problem)
        self._outcome = outcome
        if outcome.is_remounted:
            self._on_remounted(REMOUNTED)

    async def _update_certificate(self) -> None:
        if self._certify is None or not self._gluster.needs_own_keys:
            return
        if key := await self._work.in_thread(self._gluster.keys.key_to_certify):
            try:
                issued = await self._certify(key)
            except CallError as error:
                log.warning("storage=certificate not renewed why=%s", error)
            else:
                await self._work.in_thread(self._gluster.keys.accept, issued)
