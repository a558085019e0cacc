"""Runs each delivery in a child process, so that the manager never loads Apprise.

The URL is passed on stdin. The child's stderr is discarded, because libraries quote URLs in their
errors.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys

import msgspec

from skep.domain.rows.notifications import Notification, NotificationChannel
from skep.errors import Rejected, Retryable
from skep.manager.controllers.notifications.core.urls import uses_apprise

DEADLINE_S = 45.0
_CHILD = "skep.manager.controllers.notifications.adapters.delivery"


async def send(channel: NotificationChannel, notification: Notification | None) -> str:
    """Deliver a notification, or a heartbeat if it is None. Return the error, or "" on success."""
    action, message = "heartbeat", {}
    if notification is not None:
        action = "notify" if uses_apprise(channel.kind, channel.url) else "post"
        message = {
            "id": notification.id,
            "title": notification.title,
            "message": notification.body,
            "type": _get_type(notification),
        }
    try:
        return await _run_child(action, channel.url, message)
    except Retryable as error:
        return str(error)


def _get_type(notification: Notification) -> str:
    if notification.is_notice:
        return "info"
    return "success" if notification.is_recovery else "failure"


async def validate(kind: str, url: str) -> None:
    """Check that Apprise can parse a URL, without sending anything.

    Raises:
        Rejected: The URL is invalid, or could not be validated.
    """
    try:
        if uses_apprise(kind, url) and await _run_child("validate", url, {}):
            raise Rejected(
                f"url: not a valid {kind} URL; see docs/guides/notifications.md", field="url"
            )
    except Retryable as error:
        raise Rejected(f"failed to validate the URL: {error}") from None


async def _run_child(action: str, url: str, message: dict[str, str]) -> str:
    """Return the error that the child reports. Raises Retryable if the child itself fails."""
    try:
        child = await asyncio.create_subprocess_exec(
            *(sys.executable, "-P", "-m", _CHILD),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.DEVNULL,
        )
    except OSError as error:
        raise Retryable(f"failed to start the delivery process: {error.strerror}") from None
    try:
        async with asyncio.timeout(DEADLINE_S):
            output, _ = await child.communicate(msgspec.json.encode((action, url, message)))
    except TimeoutError:
        raise Retryable(f"timed out after {DEADLINE_S:g} s") from None
    finally:
        if child.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                child.kill()
            await child.wait()
    if child.returncode != 0:
        raise Retryable(output.decode() or f"the delivery process exited with {child.returncode}")
    return output.decode()
