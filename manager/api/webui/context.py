"""The manager components that the web UI uses.

This module is imported at startup, so it must not import the web UI itself.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from skep.domain.identity import Identity
from skep.manager.database.store.store import Store
from skep.runtime.env import Env, Service


@dataclass(frozen=True)
class WebUiContext:
    """The manager's components, as used by the web UI."""

    env: Env
    store: Store
    service: Service
    """The RPC service that the manager serves."""
    attend: Callable[[Awaitable[None]], Awaitable[None]]
    """Runs a coroutine until it finishes or its caller loses access."""
    identity: Identity
    """The manager's identity."""
