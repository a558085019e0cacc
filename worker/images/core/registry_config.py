"""How an engine reaches registries, by its own settings, so that its node's agent does the same."""

from __future__ import annotations

import ipaddress
import urllib.request
from collections.abc import Mapping
from typing import Any
from urllib.parse import urlsplit

from skep.domain.base import Struct
from skep.domain.spec.imagename import DOCKER_HUB
from skep.rpc.registries import HUB_SERVER


class Reach(Struct, frozen=True, kw_only=True):
    """`mirrors` are asked before the Docker Hub. `insecure` are servers and ranges of addresses
    that need no trusted certificate, nor TLS. `proxies` are by the scheme of an address;
    `no_proxy` has the hosts that need none, as in the environment variable."""

    mirrors: tuple[str, ...] = ()
    insecure: tuple[str, ...] = ("127.0.0.0/8", "::1/128", "localhost")
    proxies: tuple[tuple[str, str], ...] = ()
    no_proxy: str = ""

    def addresses(self, server: str) -> tuple[str, ...]:
        """The addresses of a registry, the first ones first: "https://ghcr.io"."""
        if server == DOCKER_HUB:
            mirrors = (each.rstrip("/") for each in self.mirrors)
            return (*mirrors, f"https://{HUB_SERVER}")
        schemes = ("https", "http") if self.is_insecure(server) else ("https",)
        return tuple(f"{scheme}://{server}" for scheme in schemes)

    def is_insecure(self, server: str) -> bool:
        """Whether a registry's certificate may be any, or none."""
        host = urlsplit(f"//{server}").hostname or ""
        if server in self.insecure or host in self.insecure:
            return True
        try:
            address = ipaddress.ip_address(host)
        except ValueError:
            return False
        return any(address in each for each in map(_range, self.insecure) if each is not None)

    def proxy(self, address: str) -> str | None:
        """The proxy for this address. Raises ValueError if only the engine knows its password."""
        parts = urlsplit(address)
        host = parts.hostname or ""
        proxy = dict(self.proxies).get(parts.scheme)
        # Go's clients never use one for the machine itself.
        if not proxy or host == "localhost" or host.startswith("127."):
            return None
        if urllib.request.proxy_bypass_environment(host, {"no": self.no_proxy}):  # type: ignore[attr-defined]
            return None
        if "@" in proxy:
            raise ValueError("the engine's proxy needs a password")
        return proxy if "://" in proxy else f"http://{proxy}"


def reach_of(info: Mapping[str, Any]) -> Reach:
    """The settings in an engine's answer to GET /info."""
    config = info.get("RegistryConfig") or {}
    servers = config.get("IndexConfigs") or {}
    insecure = [name for name, each in servers.items() if not (each or {}).get("Secure", True)]
    insecure += config.get("InsecureRegistryCIDRs") or ()
    proxies = {"http": info.get("HttpProxy"), "https": info.get("HttpsProxy")}
    return Reach(
        mirrors=tuple(config.get("Mirrors") or ()),
        insecure=(*Reach().insecure, *insecure),
        proxies=tuple((scheme, str(proxy)) for scheme, proxy in proxies.items() if proxy),
        no_proxy=str(info.get("NoProxy") or ""),
    )


def _range(text: str) -> ipaddress.IPv4Network | ipaddress.IPv6Network | None:
    try:
        return ipaddress.ip_network(text)
    except ValueError:
        return None
