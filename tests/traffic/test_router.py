"""The connection between the ingress router and netproxy."""

from __future__ import annotations

from pathlib import Path

from tests.support.local_cluster import eventually
from tests.traffic.routed import TARGET, Browser, app, routed_cluster


def test_long_path(tmp_path: Path) -> None:
    """The data directory is short enough for netproxy, but the router's socket path is longer."""
    overhead = len(f"{tmp_path}//skep/default/nodes/w1/netproxy/dns.sock")
    directory = tmp_path / ("d" * (107 - overhead))
    directory.mkdir()
    with routed_cluster("relay", directory) as site:
        web = app("1") | {"x-http": {"host": "shop.test", "port": TARGET}}
        result = site.deploy("shop", web=web)
        assert result.returncode == 0, result.stderr
        eventually(lambda: Browser("shop.test").get(site.routers[0]).version == "1", 30)
