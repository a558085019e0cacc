"""With the recipe of docs/guides/graceful-shutdown.md, a Node.js front end loses no API call."""

from __future__ import annotations

import json
import subprocess
import urllib.request
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support import conda
from tests.support.local_cluster import eventually
from tests.support.suite import Unavailable
from tests.traffic.routed import HTTP_PORT, TARGET, WAIT_S, Site, routed_cluster
from tests.traffic.servers import read_recipe

API = """
const { HOST, PORT, SCHEME, PEM, VERSION } = process.env;
const pem = require("node:fs").readFileSync(PEM);
const { createServer } = require(`node:${SCHEME}`);
const server = createServer({ key: pem, cert: pem }, (request, response) => {
  request.resume().on("end", () => setTimeout(() => response.end(VERSION), 50));
});
server.listen(PORT, HOST);
"""


@pytest.fixture(scope="module", params=["relay", "kernel"])
def site(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Site]:
    with routed_cluster(request.param, tmp_path_factory.mktemp("recipes")) as running:
        yield running


class Shop:
    """A stack in which `frontend.js` calls a Node.js server by name."""

    def __init__(self, site: Site, home: Path, scheme: str, code: str = "", **keys: Any) -> None:
        try:
            self._node = str(conda.install("nodejs", "26", "node") / "bin/node")
        except Unavailable as error:
            pytest.skip(str(error))
        self._site, self._home, self._scheme, self._keys = site, home, scheme, keys
        self._stack = site.net.name("shop")
        self.api = f"{self._stack}_api"
        (home / "api.js").write_text(API + code)
        key = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", "-")
        name = ("-subj", "/CN=api", "-addext", "subjectAltName=DNS:api")
        pem = subprocess.check_output(
            ("openssl", "req", "-x509", *key, *name), stderr=subprocess.DEVNULL
        )
        (home / "api.pem").write_bytes(pem)

    def deploy(self, version: str) -> None:
        """Deploy three replicas of a version. After the first, it awaits a blue-green promotion."""
        pem = str(self._home / "api.pem")
        update = {"monitor": "1s", "x-strategy": "blue-green", "x-canary": {"keep_old": "1h"}}
        api = self._define(self._home / "api.js", SCHEME=self._scheme, PEM=pem, VERSION=version)
        api |= {"deploy": {"replicas": 3, "update_config": update}, **self._keys}
        url = f"{self._scheme}://api:{TARGET}/"
        web = self._define(
            Path(__file__).with_name("frontend.js"), API=url, NODE_EXTRA_CA_CERTS=pem
        )
        web["x-http"] = f"{self._stack}.test"
        result = self._site.deploy(self._stack, api=api, web=web)
        assert result.returncode == 0, result.stderr
        self._site.net.settle()

    def _define(self, script: Path, **environment: str) -> dict[str, Any]:
        return {
            "command": [self._node, str(script)],
            "environment": {"HOST": "{{.Task.Address}}", "PORT": str(TARGET), **environment},
            "expose": [TARGET],
            "healthcheck": {
                "x-probe": {"tcp": TARGET},
                "start_period": "60s",
                "start_interval": "200ms",
            },
        }

    def run(self, *arguments: str) -> None:
        """Run a command while the front end is calling the API."""
        self.sample()
        self._site.cluster.skep(*arguments, within_s=WAIT_S)

    def count(self) -> Counter[str]:
        """Return the outcomes of all calls so far. The first request starts the calls."""
        url, headers = (
            f"http://{self._site.routers[0]}:{HTTP_PORT}",
            {"Host": f"{self._stack}.test"},
        )
        with urllib.request.urlopen(urllib.request.Request(url, headers=headers)) as response:
            return Counter(json.load(response))

    def sample(self) -> set[str]:
        """Return the distinct outcomes of the next 200 calls."""
        before = self.count()
        eventually(lambda: (self.count() - before).total() >= 200, WAIT_S, "200 more calls")
        return set(self.count() - before)

    def remove(self) -> None:
        self._site.net.remove(f"{self._stack}_web", self.api)


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_no_call_fails(site: Site, tmp_path: Path, scheme: str) -> None:
    shop = Shop(site, tmp_path, scheme, read_recipe())
    shop.deploy("old")
    shop.run("service", "scale", f"{shop.api}=2")
    shop.run("restart", shop.api)
    shop.run("restart", shop.api)
    shop.deploy("new")
    assert shop.sample() == {"old"}
    shop.run("service", "approve", "--detach", shop.api)
    # The old tasks are on standby, so they have not received a stop signal.
    eventually(lambda: shop.sample() == {"new"}, WAIT_S, "all calls reach the new version")
    shop.run("service", "update", "--canary-keep-old", "1s", shop.api)
    assert shop.sample() == {"new"}
    counts = shop.count()
    print(counts)
    assert counts.keys() == {"old", "new"}
    shop.remove()


def test_calls_fail_without_the_recipe(site: Site, tmp_path: Path) -> None:
    keys: dict[str, Any] = {"x-drain-timeout": "1s"}
    shop = Shop(site, tmp_path, "http", **keys)
    shop.deploy("old")
    shop.run("restart", shop.api)
    shop.sample()
    assert "error ECONNRESET" in shop.count()
    shop.remove()
