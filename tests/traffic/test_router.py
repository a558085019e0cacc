"""The connection between the ingress router and netproxy."""

from __future__ import annotations

from pathlib import Path

from tests.support.local_cluster import eventually
from tests.traffic.routed import TARGET, WAIT_S, Browser, app, routed_cluster


def test_data_directory_longer_than_a_socket_address(tmp_path: Path) -> None:
    directory = tmp_path / ("d" * 108)
    directory.mkdir()
    with routed_cluster("relay", directory) as site:
        web = app("1") | {"x-http": {"host": "shop.test", "port": TARGET}}
        result = site.deploy("shop", web=web)
        assert result.returncode == 0, result.stderr
        eventually(lambda: Browser("shop.test").get(site.routers[0]).version == "1", WAIT_S)
