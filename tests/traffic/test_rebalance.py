"""Rebalancing under traffic, with real tasks and routers on both data planes."""

from __future__ import annotations

from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

from skep.cli.errors import Exit
from tests.support.local_cluster import eventually
from tests.traffic.routed import WAIT_S, Browser, app, routed_cluster

PORT = 8190


@pytest.mark.parametrize("plane", ["relay", "kernel"])
def test_rebalancing_loses_no_request(plane: str, tmp_path_factory: pytest.TempPathFactory) -> None:
    with routed_cluster(plane, tmp_path_factory.mktemp("moves")) as site:
        skep, deploy = site.cluster.skep, {"replicas": 4, "update_config": {"monitor": "1s"}}
        web = app("1") | {"x-http": "web.test", "ports": [f"{PORT}:7000"], "deploy": deploy}
        command = ["sh", "-c", "test {{.Node.Hostname}} = w1 && exec sleep 9999"]
        skep("node", "update", "w2", "--availability", "pause")
        result = site.deploy("shop", web=web, picky={"command": command, "scale": 2})
        assert result.returncode == 0, result.stderr
        skep("node", "update", "w2", "--availability", "active")
        eventually(lambda: all(Browser("web.test").get(at).pid for at in site.routers), WAIT_S)

        def list_ids(service: str) -> set[str]:
            return {task.id for task in site.sdk.tasks.list(service=service) if task.is_wanted}

        def list_outcomes() -> list[tuple[int, int]]:
            operations = site.sdk.operations.list(include_finished=True)
            runs = (row.rebalance for row in operations if row.rebalance and row.is_finished)
            return [(run.moved, len(run.failed)) for run in runs]

        picky, statuses = list_ids("shop_picky"), Counter[int]()
        assert skep("node", "rebalance", "--dry-run").count("w1 -> w2") == 3
        with ThreadPoolExecutor() as pool:
            run = pool.submit(site.cluster.run, "node", "rebalance", within_s=WAIT_S)
            while not run.done():
                for browser in (Browser("web.test"), Browser("web.test", PORT)):
                    statuses.update(browser.get(router).status for router in site.routers)
        assert statuses.keys() == {200}, statuses
        assert run.result().stdout.count("w1 -> w2") == 2
        assert run.result().returncode == Exit.REFUSED
        assert "shop_picky.2 was not moved to w2: its replacement failed" in run.result().stderr
        assert list_ids("shop_picky") == picky
        assert list_outcomes() == [(2, 1)]

        skep("service", "rm", "shop_picky")
        assert "nothing to move" in skep("node", "rebalance")
        before = list_ids("shop_web")
        skep("node", "update", "w2", "--availability", "drain", within_s=WAIT_S)
        eventually(lambda: len(list_ids("shop_web") & before) == 2, WAIT_S)
        skep("node", "update", "w2", "--availability", "active")
        assert "every 10" in skep("node", "rebalance", "--auto", "on", "--interval", "10s")
        eventually(lambda: len(list_outcomes()) == 3, WAIT_S)
        assert list_outcomes() == [(2, 1), (0, 0), (1, 0)]
        assert "is off" in skep("node", "rebalance", "--auto", "off")
