"""The engine's registry configuration, which the agent also uses to contact registries."""

from __future__ import annotations

import ipaddress
import urllib.request
from collections.abc import Mapping
from typing import Any
from urllib.parse import urlsplit

from skep.domain.base import Struct
from skep.domain.spec.imagename import DOCKER_HUB
from skep.rpc.registries import HUB_SERVER


class RegistryConfig(Struct, frozen=True, kw_only=True):
    """Mirrors, insecure registries and proxies for reaching registries."""

    mirrors: tuple[str, ...] = ()
    """Mirrors that are tried before Docker Hub."""
    insecure: tuple[str, ...] = ("127.0.0.0/8", "::1/128", "localhost")
    """Servers and address ranges that require neither a trusted certificate nor TLS."""
    proxies: tuple[tuple[str, str], ...] = ()
    """Proxy for each URL scheme."""
    no_proxy: str = ""
    """Hosts that bypass the proxy, in the format of the NO_PROXY environment variable."""

    def addresses(self, server: str) -> tuple[str, ...]:
        """Return a registry's base URLs, such as "https://ghcr.io", in order of preference."""
        if server == DOCKER_HUB:
            mirrors = (mirror.rstrip("/") for mirror in self.mirrors)
            return (*mirrors, f"https://{HUB_SERVER}")
        schemes = ("https", "http") if self.is_insecure(server) else ("https",)
        return tuple(f"{scheme}://{server}" for scheme in schemes)

    def is_insecure(self, server: str) -> bool:
        """Return whether a registry may use an untrusted certificate or plain HTTP."""
        host = urlsplit(f"//{server}").hostname or ""
        if server in self.insecure or host in self.insecure:
            return True
        try:
            address = ipaddress.ip_address(host)
        except ValueError:
            return False
        return any(
            address in network
            for network in map(_parse_network, self.insecure)
            if network is not None
        )

    def proxy(self, address: str) -> str | None:
        """Return the proxy for `address`, or None.

        Raises ValueError if the proxy requires a password, which is not available to the agent.
        """
        parts = urlsplit(address)
        host = parts.hostname or ""
        proxy = dict(self.proxies).get(parts.scheme)
        # Go's HTTP client never proxies loopback addresses.
        if not proxy or host == "localhost" or host.startswith("127."):
            return None
        if urllib.request.proxy_bypass_environment(host, {"no": self.no_proxy}):  # type: ignore[attr-defined]
            return None
        if "@" in proxy:
            raise ValueError("the engine's proxy requires a password")
        return proxy if "://" in proxy else f"http://{proxy}"


def parse_registry_config(info: Mapping[str, Any]) -> RegistryConfig:
    """Extract the registry configuration from an engine's GET /info response."""
    config = info.get("RegistryConfig") or {}
    servers = config.get("IndexConfigs") or {}
    insecure = [name for name, index in servers.items() if not (index or {}).get("Secure", True)]
    insecure += config.get("InsecureRegistryCIDRs") or ()
    proxies = {"http": info.get("HttpProxy"), "https": info.get("HttpsProxy")}
    return RegistryConfig(
        mirrors=tuple(config.get("Mirrors") or ()),
        insecure=(*RegistryConfig().insecure, *insecure),
        proxies=tuple((scheme, str(proxy)) for scheme, proxy in proxies.items() if proxy),
        no_proxy=str(info.get("NoProxy") or ""),
    )


def _parse_network(text: str) -> ipaddress.IPv4Network | ipaddress.IPv6Network | None:
    try:
        return ipaddress.ip_network(text)
    except ValueError:
        return None
