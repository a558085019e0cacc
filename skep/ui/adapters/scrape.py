"""Reads the metrics of nodes, as Prometheus does."""

from __future__ import annotations

import ipaddress

import aiohttp

from skep.domain.address import AGENT_METRICS_PORT, NETPROXY_METRICS_PORT, show_address
from skep.domain.rows.nodes import Node
from skep.identity.adapters.credentials import Credentials
from skep.identity.adapters.tls import client_context

DEADLINE_S = 2.0


class Scraper:
    """Reads them with the certificate of a user or a manager; without `credentials`, only on this
    machine."""

    def __init__(self, credentials: Credentials | None) -> None:
        self._credentials = credentials

    async def read(self, node: Node) -> tuple[str, ...]:
        """Reads the metrics of the node's agent and netproxy. Raises OSError."""
        host = node.description.ip_address
        timeout = aiohttp.ClientTimeout(total=DEADLINE_S)
        connector = aiohttp.TCPConnector(force_close=True)
        try:
            async with aiohttp.ClientSession(connector=connector, timeout=timeout) as http:
                ports = (AGENT_METRICS_PORT, NETPROXY_METRICS_PORT)
                return tuple([await self._get(http, host, port) for port in ports])
        except (aiohttp.ClientError, TimeoutError, ValueError) as error:
            raise OSError(f"{node.name}: {error}") from None

    async def _get(self, http: aiohttp.ClientSession, host: str, port: int) -> str:
        at = f"{show_address((host, port))}/metrics"
        if ipaddress.ip_address(host).is_loopback:
            async with http.get(f"http://{at}") as answer:
                return await answer.text()
        if self._credentials is None:
            raise ValueError("other machines show their metrics only for a certificate")
        context = client_context(self._credentials.present)
        # Nodes' certificates name the node, not its address.
        context.check_hostname = False
        async with http.get(f"https://{at}", ssl=context) as answer:
            return await answer.text()
