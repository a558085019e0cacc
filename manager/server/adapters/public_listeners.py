"""Keeps the web UI and the Docker API off public addresses, unless an admin has asked for them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager

from skep.domain.rows.objects import Cluster
from skep.manager.database.store.store import Store

Hosts = tuple[str, ...]


async def follow_setting(
    store: Store,
    all_hosts: Hosts,
    private_hosts: Hosts,
    serve: Callable[[Hosts], AbstractAsyncContextManager[None]],
) -> None:
    """Serve on the addresses that `Cluster.public_listeners` allows, until canceled.

    A manager that has not received the setting yet uses only the private addresses.
    """

    def select_hosts() -> Hosts:
        is_allowed = any(row.listens_publicly for row in store.tables.all(Cluster))
        return all_hosts if is_allowed else private_hosts

    changed = asyncio.Event()
    unsubscribe = store.subscribe(lambda _: changed.set(), (Cluster,))
    try:
        while True:
            async with serve(hosts := select_hosts()):
                while select_hosts() == hosts:
                    await changed.wait()
                    changed.clear()
    finally:
        unsubscribe()
