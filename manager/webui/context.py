"""The manager's side of the page. It is imported at the start, and so is nothing beyond it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from skep.domain.identity import Identity
from skep.manager.store.store import Store
from skep.runtime.env import Env, Service


@dataclass(frozen=True)
class PageContext:
    """One manager, as the page sees it.

    `service` is what it serves. `attend` does some work, but only until its caller loses access.
    `identity` is the manager's own.
    """

    env: Env
    store: Store
    service: Service
    attend: Callable[[Awaitable[None]], Awaitable[None]]
    identity: Identity
