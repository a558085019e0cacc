"""Tests for managing autolock through the control API."""

from __future__ import annotations

import pytest

from skep.domain.messages.autolock import (
    GetUnlockKeyRequest,
    SetAutolockRequest,
    SetAutolockResponse,
    UnlockKeyView,
    parse_unlock_key,
)
from skep.errors import Rejected
from tests.unit.manager.api.control.handlers import Setup, with_setup


async def set_autolock(
    setup: Setup, request_id: str, *, enabled: bool, rotate: bool = False
) -> str:
    """Change the autolock setting and return the resulting unlock key."""
    request = SetAutolockRequest(request_id=request_id, enabled=enabled, rotate=rotate)
    await setup.call("SetAutolock", request, SetAutolockResponse)
    view = await setup.call("GetUnlockKey", GetUnlockKeyRequest(), UnlockKeyView)
    assert not view.unlock_key or view.unlock_key not in repr(view)
    return view.unlock_key


def test_unlock_key_changes_only_on_rotation_or_reenabling() -> None:
    async def body(setup: Setup) -> None:
        first = await set_autolock(setup, "r1", enabled=True)
        assert len(parse_unlock_key(first)) == 32
        assert await set_autolock(setup, "r2", enabled=True) == first
        second = await set_autolock(setup, "r3", enabled=True, rotate=True)
        assert second != first
        # Retry a call that already succeeded.
        assert await set_autolock(setup, "r3", enabled=True, rotate=True) == second
        assert await set_autolock(setup, "r4", enabled=False) == ""
        assert await set_autolock(setup, "r5", enabled=True) not in (first, second)

    with_setup(body)


def test_rotating_key_fails_when_autolock_is_off() -> None:
    async def body(setup: Setup) -> None:
        with pytest.raises(Rejected, match="enable it with: skep cluster update --autolock"):
            await set_autolock(setup, "r1", enabled=True, rotate=True)

    with_setup(body)
