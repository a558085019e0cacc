"""What counts as evidence for a canary, with nginx and real routers."""

from __future__ import annotations

import contextlib
import shutil
import socket
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any

import pytest

from skep.cli.errors import Exit
from skep.domain.rows.canary import CanaryPhase
from skep.netproxy.router.core.progress import HANG_MS
from tests.support.local_cluster import eventually
from tests.traffic.judged import Result, Shop, steady_load
from tests.traffic.routed import HTTP_PORT, TARGET, WAIT_S, Browser, Site, app, routed_cluster

NGINX = shutil.which("nginx", path="/usr/sbin:/usr/bin")
pytestmark = [pytest.mark.skipif(not NGINX, reason="requires nginx")]
PER_S = 10.0
SLOWLY = {"steps": ["25% for 5m"]}
QUICKLY = {"steps": ["50% for 15s"], "min_requests": 30, "timeout": "20s"}


def released(service: dict[str, Any], canary: dict[str, Any]) -> dict[str, Any]:
    return service | {"deploy": {"update_config": {"monitor": "1s", "x-canary": canary}}}


def nginx(host: str, location: str, upstream: str = "") -> dict[str, Any]:
    """Return a service with these directives for "/". Without a host, it has no route."""
    paths = "".join(
        f"{name}_temp_path .;" for name in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    )
    config = (
        f"daemon off; master_process off; pid pid; events {{ }} http {{ access_log off; {paths} "
        f"{upstream} server {{ listen {{{{.Task.Address}}}}:{TARGET}; location / {{ {location} }} "
        "} }"
    )
    script = f'cd "$$(mktemp -d)" && echo "$$0" > conf && exec {NGINX} -e stderr -p . -c conf'
    command = ["sh", "-c", script, config]
    route = {"x-http": {"host": host, "port": TARGET}} if host else {}
    return app("") | {"command": command} | route


def deploy(shop: Shop, **services: dict[str, Any]) -> tuple[int, str]:
    result = shop.site.deploy(shop.stack, **services)
    return result.returncode, " ".join((result.stdout + result.stderr).split())


def start(shop: Shop, **services: dict[str, Any]) -> None:
    code, output = deploy(shop, **services)
    assert code == Exit.OK, output
    wait_for_successes(shop)


def wait_for_successes(shop: Shop) -> None:
    eventually(lambda: all(shop.get().status == 200 for _ in range(40)), WAIT_S, shop.host)


def wrong_document_root(site: Site, name: str) -> None:
    shop = Shop(site, name)
    start(shop, web=released(nginx(shop.host, "return 200;"), SLOWLY))
    with steady_load(shop.get, PER_S):
        code, output = deploy(shop, web=released(nginx(shop.host, "root /usr/bin;"), SLOWLY))
        assert (code, "had a 4xx response or a disconnect" in output) == (Exit.PAUSED, True), output
        wait_for_successes(shop)
        assert f"skep service update {shop.name}" in output
        again = site.cluster.run("service", "update", shop.name, within_s=WAIT_S)
        assert (again.returncode, "resuming" in again.stderr) == (Exit.PAUSED, True), again.stderr
        assert shop.wait_for_verdict().resumed_at_ns
    site.cluster.skep("service", "rollback", shop.name, within_s=WAIT_S)
    wait_for_successes(shop)


def release_api(shop: Shop, location: str, **environment: str) -> tuple[int, str]:
    """Release an API without routes behind a front end that keeps its connections alive."""
    upstream = f"upstream api {{ server api:{TARGET}; keepalive 8; keepalive_requests 20; }}"
    web = nginx(shop.host, location, upstream) | {"depends_on": ["api"]}
    start(shop, web=web, api=released(app("1"), QUICKLY))
    with steady_load(shop.get, 2 * PER_S):
        return deploy(shop, web=web, api=released(app("2", **environment), QUICKLY))


PROXY = "proxy_pass http://api; proxy_http_version 1.1; proxy_set_header Connection '';"


def failing_api(site: Site, name: str) -> None:
    shop = Shop(site, name)
    code, output = release_api(shop, PROXY, FAIL_EVERY="1")
    assert (code, "the routes of web failed" in output) == (Exit.PAUSED, True), output
    wait_for_successes(shop)


def pinned_api(site: Site, name: str) -> None:
    """Only the canary keeps connections alive, so it attracts all of them for good."""
    shop, forever = Shop(site, name), "keepalive_requests 1000000;"
    upstream = f"upstream api {{ server api:{TARGET}; keepalive 8; {forever} }}"
    web = nginx(shop.host, PROXY, upstream) | {"depends_on": ["api"]}
    old, new = (
        released(nginx("", location), QUICKLY)
        for location in ("keepalive_timeout 0; return 200;", f"{forever} return 500;")
    )
    start(shop, web=web, api=old)
    with steady_load(shop.get, 2 * PER_S):
        code, output = deploy(shop, web=web, api=new)
        assert code == Exit.PAUSED, output
        wait_for_successes(shop)


def working_api(site: Site, name: str) -> None:
    code, output = release_api(Shop(site, name), PROXY)
    assert (code, "the routes of web responded" in output) == (Exit.OK, True), output


def uncalled_api(site: Site, name: str) -> None:
    code, output = release_api(Shop(site, name), "return 200;", FAIL_EVERY="1")
    assert (code, "hardly called" in output) == (Exit.NO_EVIDENCE, True), output
    site.cluster.skep("service", "approve", f"{name}_api", within_s=WAIT_S)


def abandon_upload(shop: Shop, cookie: str) -> Result:
    head = f"POST / HTTP/1.1\r\nHost: {shop.host}\r\nContent-Length: 100\r\n{cookie}\r\n"
    with socket.create_connection((shop.site.routers[0], HTTP_PORT)) as client:
        client.sendall(f"{head}part".encode())
        time.sleep(HANG_MS / 1000 + 0.5)
    return Result(0.0)


def collect_canary_cookies(shop: Shop) -> set[str]:
    browsers = [Browser(shop.host) for _ in range(40)]
    chosen = (b.cookies for b in browsers if b.get(shop.site.routers[0]).version == "2")
    return {f"Cookie: {key}={value}\r\n" for cookies in chosen for key, value in cookies.items()}


def attacked(send: Callable[[Shop, str], Result], verdict: str, site: Site, name: str) -> None:
    """A client with all of a healthy canary's cookies cannot roll it back."""
    shop = Shop(site, name, SLOWLY).start()
    shop.deploy("2", "", "--detach")
    eventually(lambda: len(collect_canary_cookies(shop)) == 5, WAIT_S)
    with contextlib.ExitStack() as stack:
        stack.enter_context(steady_load(shop.get, PER_S))
        for cookie in collect_canary_cookies(shop):
            stack.enter_context(steady_load(partial(send, shop, cookie), 1.0))
        status = shop.wait_for_verdict()
    assert (status.phase, status.is_withdrawn) == (CanaryPhase.RUNNING, True), status.verdict
    assert verdict in status.verdict
    eventually(lambda: {shop.get().version for _ in range(40)} == {"1"}, WAIT_S)
    site.cluster.skep("service", "approve", shop.name, within_s=WAIT_S)
    eventually(lambda: {shop.get().version for _ in range(40)} == {"2"}, WAIT_S)


def hanging_upload(site: Site, name: str) -> None:
    shop = Shop(site, name, SLOWLY).start()
    with steady_load(partial(shop.get, "/", "", 3.0, body="whole"), PER_S):
        code, output = shop.deploy("2", "hanging")
    assert code == Exit.ROLLED_BACK, output


SCENARIOS: dict[str, Callable[[Site, str], None]] = {
    "root": wrong_document_root,
    "hanging": hanging_upload,
    "uploads": partial(attacked, abandon_upload, "a disconnect"),
    "chosen": partial(attacked, lambda shop, cookie: shop.get("/fail", cookie), "may have chosen"),
    "failing": failing_api,
    "pinned": pinned_api,
    "working": working_api,
    "uncalled": uncalled_api,
}


@pytest.fixture(scope="module")
def runs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Future[None]]]:
    """Run the scenarios concurrently, because they mostly wait."""
    with (
        routed_cluster("kernel", tmp_path_factory.mktemp("site")) as site,
        ThreadPoolExecutor(len(SCENARIOS)) as pool,
    ):
        yield {name: pool.submit(scenario, site, name) for name, scenario in SCENARIOS.items()}


@pytest.mark.parametrize("name", SCENARIOS)
def test_scenario(runs: dict[str, Future[None]], name: str) -> None:
    runs[name].result()
