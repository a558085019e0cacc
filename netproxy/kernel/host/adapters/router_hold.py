"""Holds and releases new connections to the ingress router. See `core.router_table`."""

from __future__ import annotations

import asyncio
import logging

from skep.netproxy.kernel.host.core import router_table
from skep.netproxy.kernel.nft.adapters.nft import Nft, NftFailed

log = logging.getLogger(__name__)


class RouterHold:
    """Manages a node's table. Failures are only logged, because the router must start anyway."""

    def __init__(self, node: str) -> None:
        self._node = node
        self._nft = Nft()
        self._lock = asyncio.Lock()  # Preserves the order of calls.

    async def hold(self, ports: tuple[int, ...]) -> None:
        """Delay new connections to the ports until `release`, or until the time limit."""
        try:
            async with self._lock:
                await asyncio.to_thread(self._nft.run, router_table.build_script(self._node, ports))
            log.info("router=starting connections=held")
        except (NftFailed, OSError) as error:
            log.warning("router=starting connections=not-held why=%r", str(error))

    async def release(self) -> None:
        """Let connections through, even if a previous netproxy held them. Idempotent."""
        table = router_table.table_of(self._node)
        try:
            async with self._lock:
                await asyncio.to_thread(self._nft.delete, table, router_table.FAMILY)
        except (NftFailed, OSError) as error:
            log.warning("router=ready connections=not-released why=%r", str(error))
