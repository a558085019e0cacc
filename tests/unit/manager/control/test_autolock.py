"""Tests for managing autolock through the control API."""

from __future__ import annotations

import pytest

from skep.domain.messages.autolock import (
    AutolockSet,
    GetUnlockKeyRequest,
    SetAutolockRequest,
    UnlockKeyView,
    parse_unlock_key,
)
from skep.errors import Rejected
from tests.unit.manager.control.test_control import Setup, with_setup


async def turned(setup: Setup, request_id: str, *, is_on: bool, is_rotated: bool = False) -> str:
    """Change the autolock setting and return the resulting unlock key."""
    request = SetAutolockRequest(request_id=request_id, is_on=is_on, rotate=is_rotated)
    await setup.ask("SetAutolock", request, AutolockSet)
    view = await setup.ask("GetUnlockKey", GetUnlockKeyRequest(), UnlockKeyView)
    assert not view.unlock_key or view.unlock_key not in repr(view)
    return view.unlock_key


def test_unlock_key_changes_only_on_rotation_or_reenabling() -> None:
    async def body(setup: Setup) -> None:
        first = await turned(setup, "r1", is_on=True)
        assert len(parse_unlock_key(first)) == 32
        assert await turned(setup, "r2", is_on=True) == first
        second = await turned(setup, "r3", is_on=True, is_rotated=True)
        assert second != first
        # Retry a call that already succeeded.
        assert await turned(setup, "r3", is_on=True, is_rotated=True) == second
        assert await turned(setup, "r4", is_on=False) == ""
        assert await turned(setup, "r5", is_on=True) not in (first, second)

    with_setup(body)


def test_rotating_key_fails_when_autolock_is_off() -> None:
    async def body(setup: Setup) -> None:
        with pytest.raises(Rejected, match="enable it with: skep cluster autolock on"):
            await turned(setup, "r1", is_on=True, is_rotated=True)

    with_setup(body)
