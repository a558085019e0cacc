"""Client for autolock settings and the unlock key."""

from __future__ import annotations

from skep.client.calls import ResourceClient
from skep.domain.messages.autolock import (
    GetUnlockKeyRequest,
    SetAutolockRequest,
    SetAutolockResponse,
    UnlockKeyView,
)


class Autolock(ResourceClient):
    """Operations on autolock, which encrypts the managers' data with an unlock key."""

    async def unlock_key(self) -> str:
        """Return the key that is required to restart a manager.

        Returns:
            The unlock key, or an empty string if autolock is disabled.

        Raises:
            PermissionDenied: The caller is not an admin.
        """
        view = await self._caller.call("GetUnlockKey", GetUnlockKeyRequest(), UnlockKeyView)
        return view.unlock_key

    async def enable(self) -> str:
        """Enable autolock.

        Returns:
            The unlock key. It does not change if autolock was already enabled.

        Raises:
            PermissionDenied: The caller is not an admin.
        """
        return await self._set(enabled=True)

    async def disable(self) -> None:
        """Disable autolock, so that managers restart without a key.

        Raises:
            PermissionDenied: The caller is not an admin.
        """
        await self._set(enabled=False)

    async def rotate(self) -> str:
        """Replace the unlock key. Managers that are currently down still need the old key.

        Returns:
            The new unlock key.

        Raises:
            InvalidArgument: Autolock is disabled.
            PermissionDenied: The caller is not an admin.
        """
        return await self._set(enabled=True, rotate=True)

    async def _set(self, *, enabled: bool, rotate: bool = False) -> str:
        request = SetAutolockRequest(
            request_id=self._caller.ids.new_id(), enabled=enabled, rotate=rotate
        )
        await self._caller.call("SetAutolock", request, SetAutolockResponse)
        return await self.unlock_key()
