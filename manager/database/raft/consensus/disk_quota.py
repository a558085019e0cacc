"""The disk space reserve: a manager that is low on space rejects new commands.

The remaining space is for commands that were already accepted, for entries from another leader, and
for the next snapshot, which compacts the journal. Reads continue to work. A leader that is low on
space transfers leadership.
"""

from __future__ import annotations

import logging

from skep.manager.database.raft.adapters.engine import Engine
from skep.manager.database.raft.context import Context
from skep.manager.database.raft.core.model import MIB, DiskNearlyFull
from skep.manager.database.raft.storage.journal import Journal

CHECK_S = 1.0
# Hysteresis: commands are accepted again only once free space exceeds the reserve by this factor.
RESUME_FACTOR = 1.25
# Minimum interval between leadership transfers, in case all managers are low on space.
TRANSFER_S = 5.0

logger = logging.getLogger(__name__)


class DiskQuota:
    """A monitor of the free space on one node's disk."""

    def __init__(self, context: Context, engine: Engine, journal: Journal) -> None:
        self._env = context.env
        self._reserve_bytes = context.settings.disk_reserve_bytes
        self._stats = context.stats
        self._me = context.me
        self._engine = engine
        self._journal = journal
        self._next_successor = 0
        self._problem = ""

    def check(self) -> None:
        """Raise DiskNearlyFull if new commands are currently rejected."""
        if self._problem:
            raise DiskNearlyFull(self._problem)

    async def watch(self) -> None:
        """Check the disk periodically, and transfer leadership while it is low on space."""
        transferred_at = float("-inf")
        while True:
            await self._check_disk()
            is_due = self._env.now() - transferred_at >= TRANSFER_S
            if self._problem and is_due and self._transfer():
                transferred_at = self._env.now()
            await self._env.clock.sleep(CHECK_S)

    def _transfer(self) -> bool:
        """Transfer leadership to the next voter (round-robin) if all entries are applied."""
        engine, log = self._engine, self._journal.log
        voters = log.members.other_voters(self._me)
        is_idle = engine.applied_index == log.last_index
        if not voters or not engine.is_leader or not is_idle:
            return False
        self._next_successor += 1
        return engine.transfer(voters[self._next_successor % len(voters)])

    async def _check_disk(self) -> None:
        try:
            free = await self._env.disk.free_bytes()
        except OSError as error:
            # If the disk is broken, the next write will fail.
            logger.warning("disk node=%s why=%s", self._env.node, error)
            return
        self._stats.disk_free_bytes = free
        was_low = bool(self._problem)
        is_low = free < self._reserve_bytes * (RESUME_FACTOR if was_low else 1.0)
        self._problem = (
            f"the disk of manager {self._env.node} is nearly full: {free // MIB} MB free in "
            f"{self._env.disk.directory}; free some space"
            if is_low
            else ""
        )
        self._stats.disk_problem = self._problem
        if is_low is not was_low:
            logger.warning("disk node=%s is_low=%s free=%d", self._env.node, is_low, free)
