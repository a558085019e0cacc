"""Keeps this node's part of the storage that the cluster provides: see `Gluster`."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

from skep.domain.base import Pairs
from skep.domain.identity import IssuedIdentity
from skep.domain.messages.session import NodeDirective
from skep.domain.rows.pool import (
    PROGRAM_NOTE,
    REPORT_NOTE,
    UNCONFINED_NOTE,
    StorageDirective,
    report_text,
)
from skep.errors import CallError, Retryable
from skep.runtime.backoff import next_delay
from skep.runtime.env import Env
from skep.worker.engine.adapters.work import Work
from skep.worker.storage.adapters.gluster import Gluster, Outcome

log = logging.getLogger(__name__)

# As often as a node's own storage is looked at, and at last for what doesn't succeed.
PERIOD_S, LONGEST_PERIOD_S = 2.0, 10.0
REMOUNTED = "shared storage was mounted anew: its client had ended"


class PoolKeeper:
    """Looks at the storage when the managers want something else, and every few seconds.
    `on_remounted` is called with the reason when tasks have lost their volumes. `certify` has the
    managers sign a public key for GlusterFS, and raises CallError."""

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
        self._work = Work(env, "pool", 1)
        self._wanted: StorageDirective | None = None
        self._changed = asyncio.Event()
        self._outcome = Outcome(None)

    def directed(self, directive: NodeDirective) -> None:
        """Apply what the cluster wants of the node."""
        if directive.storage is not None and directive.storage != self._wanted:
            self._wanted = directive.storage
            self._changed.set()

    @property
    def why_not_ready(self) -> str:
        """Why the storage can't be used at present; "" if this isn't known to be so."""
        return self._outcome.why

    @property
    def notes(self) -> Pairs:
        """The node's notes about it."""
        program = self._gluster.program
        notes: Pairs = ((PROGRAM_NOTE, program),) if program else ()
        if self._outcome.report is not None:
            notes += ((REPORT_NOTE, report_text(self._outcome.report)),)
        if self._outcome.why_unconfined:
            notes += ((UNCONFINED_NOTE, self._outcome.why_unconfined),)
        return notes

    async def run(self) -> None:
        """Keep the storage while the agent runs."""
        self._wanted = self._wanted or await self._work.in_thread(self._gluster.load)
        period_s = PERIOD_S
        while True:
            if (wanted := self._wanted) is not None:
                self._changed.clear()
                await self._look(wanted)
                is_well = not self._outcome.why
                period_s = (
                    PERIOD_S if is_well else next_delay(period_s, LONGEST_PERIOD_S, factor=1.5)
                )
            try:
                await self._env.clock.within(period_s, self._changed.wait())
            except TimeoutError:
                continue

    async def _look(self, wanted: StorageDirective) -> None:
        try:
            await self._work.in_thread(self._gluster.save, wanted)
            await self._update_certificate()
            outcome = await self._work.in_thread(self._gluster.keep, wanted)
        except (Retryable, OSError) as error:
            # An earlier report says nothing of the copies as they are now.
            outcome = Outcome(None, str(error))
        if outcome.why and outcome.why != self._outcome.why:
            log.warning("storage=not ready why=%s", outcome.why)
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
                log.warning("storage=no new certificate yet why=%s", error)
            else:
                await self._work.in_thread(self._gluster.keys.accept, issued)
