"""Watches the engine's containers, relisting them whenever the event stream is opened."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

from skep.errors import Retryable
from skep.runtime.backoff import next_delay
from skep.runtime.env import Env, Monotonic
from skep.worker.engine.docker.adapters.api import DockerApi
from skep.worker.engine.docker.core.errors import ApiError

log = logging.getLogger(__name__)

FIRST_DELAY_S = 0.1
MAX_DELAY_S = 5.0

OnListing = Callable[[Sequence[dict[str, Any]]], Awaitable[None]]
OnEvent = Callable[[Mapping[str, Any]], None]


class ContainerWatcher:
    """A list-and-watch loop for the containers with a given label.

    `on_listing` receives all containers each time the stream is opened. `on_event` receives the
    stream's events after `on_listing` returns.
    """

    def __init__(self, api: DockerApi, env: Env, label: str) -> None:
        self._api = api
        self._env = env
        self._label = label
        self._unavailable_since: Monotonic | None = env.now()
        self._last_error = "not connected yet"
        self.attempted = asyncio.Event()
        """Set after the first connection attempt."""
        self.on_disconnect: Callable[[], None] = lambda: None
        """Called when the stream is closed or cannot be opened."""

    @property
    def unavailable_since(self) -> Monotonic | None:
        """The time at which the engine became unavailable, or None if it is available."""
        return self._unavailable_since

    async def run(self, on_listing: OnListing, on_event: OnEvent) -> None:
        """Watch until canceled, reconnecting with backoff."""
        delay_s = FIRST_DELAY_S
        while True:
            try:
                await self._list_and_watch(on_listing, on_event)
            except (ApiError, Retryable) as error:
                self._last_error = str(error)
                self.on_disconnect()
                self.attempted.set()
            if self._unavailable_since is None:
                self._unavailable_since, delay_s = self._env.now(), FIRST_DELAY_S
                log.warning("docker=gone why=%r", self._last_error)
            await self._env.clock.sleep(delay_s)
            delay_s = next_delay(delay_s, MAX_DELAY_S)

    async def _list_and_watch(self, on_listing: OnListing, on_event: OnEvent) -> None:
        events = ["die", "oom", "kill", "start", "destroy", "remove"]
        async with self._api.events(
            type=["container"], label=[self._label], event=events
        ) as stream:
            listing = await self._api.containers(self._label)
            if self._unavailable_since is not None:
                log.info("docker=there containers=%d", len(listing))
            self._unavailable_since, self._last_error = None, ""
            await on_listing(listing)
            self.attempted.set()
            async for event in stream:
                on_event(event)
