"""Tests for a manager whose address changes."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from tests.unit.manager.server.stage import DEADLINE_S, running_manager


@pytest.mark.slow
def test_single_manager_updates_its_address_after_restart(tmp_path: Path) -> None:
    async def start_and_get_addresses() -> tuple[str, str]:
        """Start the manager and return its control and Raft addresses from the membership."""
        async with running_manager(tmp_path) as stage, asyncio.timeout(DEADLINE_S):
            while True:
                [member] = stage.node.raft.members.members
                if member.control_address == stage.control:
                    return member.control_address, member.address
                await asyncio.sleep(0.02)

    before, after = asyncio.run(start_and_get_addresses()), asyncio.run(start_and_get_addresses())
    assert not set(before) & set(after)
