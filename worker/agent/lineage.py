"""The `machine` file in the agent's directory, which distinguishes a node from its clones.

It lists the IDs of the agent's most recent starts, and the address and fingerprint with which a
leader last admitted it. See `skep.manager.orchestration.dispatcher.core.machines` for how they are
used.
"""

from __future__ import annotations

import asyncio
import logging

from skep.domain.base import Struct, decoder, encode, replace
from skep.domain.messages.session import START_IDS_LIMIT, MachineClaim
from skep.runtime import quarantine
from skep.runtime.env import Env

log = logging.getLogger(__name__)

PATH = "lineage"
# A slow disk must not keep the agent from registering before its node is considered down.
SAVE_DEADLINE_S = 2.0


class SavedLineage(Struct, frozen=True, kw_only=True):
    """The contents of the `machine` file.

    `fingerprint` is empty until a leader admits the agent.
    """

    start_ids: tuple[str, ...] = ()
    fingerprint: str = ""
    address: str = ""


decode_lineage = decoder(SavedLineage)


class Lineage:
    """The agent's start history, used to detect cloned state directories.

    Nothing is recorded if `fingerprint` is empty.
    """

    def __init__(self, env: Env, fingerprint: str, address: str) -> None:
        self._env = env
        self._fingerprint = fingerprint
        self._address = address
        saved = quarantine.load(env.disk, PATH, decode_lineage) if fingerprint else None
        self._saved = saved or SavedLineage()
        self._claim: MachineClaim | None = None
        self.confirmed = asyncio.Event()
        """Set once the node's identity is confirmed.

        It is initially unset if the state directory was last used with a different address or
        fingerprint, and is then set when a leader admits this agent.
        """
        if not self._saved.fingerprint or self._matches_saved_identity():
            self.confirmed.set()

    async def record_start(self) -> MachineClaim | None:
        """Save a new start ID, once per process, and return the identity claim for registration.

        An ID that could not be saved is omitted from the claim, because the next start would
        otherwise look like a clone.
        """
        if self._claim is None and self._fingerprint:
            start_ids = (*self._saved.start_ids, self._env.ids.new_id())[-START_IDS_LIMIT:]
            await self._save(replace(self._saved, start_ids=start_ids))
            self._claim = MachineClaim(
                fingerprint=self._fingerprint, start_ids=self._saved.start_ids
            )
        return self._claim

    def confirm(self) -> None:
        """Record that a leader has admitted this agent."""
        self.confirmed.set()
        if self._fingerprint and not self._matches_saved_identity():
            saved = replace(self._saved, fingerprint=self._fingerprint, address=self._address)
            self._env.spawn("agent/lineage", self._save(saved))

    def _matches_saved_identity(self) -> bool:
        return (self._saved.fingerprint, self._saved.address) == (self._fingerprint, self._address)

    async def _save(self, saved: SavedLineage) -> None:
        try:
            await self._env.clock.within(
                SAVE_DEADLINE_S, self._env.disk.replace(PATH, encode(saved))
            )
        except OSError as error:  # Includes TimeoutError.
            log.warning("lineage=unsaved why=%r", error)
        else:
            self._saved = saved
