"""Measures the connections to a task."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from skep.netproxy.linux.connections import list_clients
from skep.netproxy.linux.netns import run_inside
from skep.netproxy.sleep.core.idle import Sample

log = logging.getLogger(__name__)


async def take_sample(
    namespace: str | None, address: str, count_opened: Callable[[], int] = int
) -> Sample | None:
    """Measure the task with a namespace, or with an address in this one. Return None on failure.

    `count_opened` runs in the task's namespace, and may raise OSError.
    """

    def measure() -> Sample:
        clients = list_clients(address)
        ends = frozenset((item.port, item.remote_host, item.remote_port) for item in clients)
        return Sample(count_opened(), ends)

    try:
        return await asyncio.to_thread(run_inside, namespace, measure)
    except OSError as error:
        log.debug("connections=unknown at=%s why=%r", namespace or address, str(error))
        return None
