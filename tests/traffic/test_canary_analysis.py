"""Request metrics and automatic canaries, with real tasks behind real routers."""

from __future__ import annotations

import contextlib
import math
import re
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from pathlib import Path

import grpc
import pytest

from skep.cli.errors import Exit
from skep.domain.base import SECOND_NS
from skep.domain.messages.history import STEP_S, HistoryScope
from skep.domain.rows.canary import CanaryPhase, CanaryStatus
from skep.domain.tasktext import reveal
from tests.support.local_cluster import eventually, kill_pid
from tests.support.traefik import install_traefik
from tests.traffic.faulty import STREAM_S
from tests.traffic.judged import WEBSOCKET, Shop, steady_load
from tests.traffic.routed import HTTP_PORT, HTTPS_PORT, WAIT_S, Browser, Site, app, routed_cluster

PER_S = 10.0
FAILED = r"revision 2 failed [1-9]\d* of \d+ requests .* for revision 1"


def read_points(shop: Shop, kind: HistoryScope, name: str, measure: str) -> tuple[float, ...]:
    response = shop.site.sdk.history.get(kind, shop.name, since_s=600, step_s=STEP_S)
    return next((s.points for s in response.series if (s.name, s.measure) == (name, measure)), ())


def wait_for_count(shop: Shop, kind: HistoryScope, name: str, measure: str) -> None:
    def is_counted() -> bool:
        return any(point > 0 for point in read_points(shop, kind, name, measure))

    eventually(is_counted, WAIT_S, f"{measure} of {name}")


def wait_until_idle(shop: Shop) -> None:
    """Wait for a rate of zero, as opposed to a gap."""
    eventually(
        lambda: read_points(shop, HistoryScope.HOSTS, shop.host, "requests")[-2:] == (0, 0),
        WAIT_S,
        "no requests",
    )


def has_observed(step: int, seconds: float, status: CanaryStatus) -> bool:
    analysis = status.analysis
    return analysis is not None and (analysis.step, analysis.step_observed_ns) >= (
        step,
        seconds * SECOND_NS,
    )


def bad_canary(fault: str, timeout_s: float, verdict: str, site: Site, name: str) -> None:
    shop = Shop(site, name, {"steps": ["25% for 5m"], "warmup": "1s"}).start()
    with steady_load(partial(shop.get, timeout_s=timeout_s), PER_S) as results:
        code, output = shop.deploy("2", fault)
    status = shop.wait_for_verdict()
    is_slow = fault == "slow"
    assert re.search(verdict, reveal(status.verdict)), status
    assert (status.phase is CanaryPhase.ABORTED, status.is_withdrawn) == (not is_slow, is_slow)
    assert code == (Exit.PAUSED if is_slow else Exit.ROLLED_BACK)
    assert reveal(status.verdict) in " ".join(output.split())
    site.net.settle()
    assert {shop.get().version for _ in range(40)} == {"1"}
    if fault == "refusing":
        # The retry hides every failure from clients.
        assert {result.status for result in results} == {200}
        wait_for_count(shop, HistoryScope.REVISIONS, f"{shop.name} revision 2", "errors")
        assert f"{shop.name} revision 2" in site.cluster.skep(
            "service", "stats", shop.name, "--since", "10m"
        )


def good_canary(site: Site, name: str) -> None:
    """Survives baseline errors, an outage, a failing client, a slow start and WebSockets."""
    steps = ["25% for 35s", "50% for 35s"]
    shop = Shop(site, name, {"steps": steps, "min_requests": 100})
    with tempfile.TemporaryDirectory() as directory:
        Path(directory).chmod(0o755)
        outage = Path(directory, "outage")
        shop.start(FAIL_EVERY="50", OUTAGE=str(outage))
        with (
            steady_load(shop.get, PER_S) as results,
            steady_load(partial(shop.get, "/websocket", WEBSOCKET), 1.0) as sockets,
        ):
            shop.deploy("2", "cold", "--detach", FAIL_EVERY="50", OUTAGE=str(outage))
            cookie = eventually(partial(find_canary_cookie, shop), WAIT_S)
            with steady_load(partial(shop.get, "/fail", cookie), 3.0) as failures:
                shop.wait_for(lambda status: status.step)
                outage.touch()
                eventually(lambda: {result.status for result in results[-80:]} == {500}, WAIT_S)
                outage.unlink()
                status = shop.wait_for_verdict()
    assert status.phase is CanaryPhase.PROMOTED, status.verdict
    assert "p99 latency was" in status.verdict
    assert {result.status for result in sockets} == {101}
    assert {result[1:] for result in failures} == {(500, "2")}


def find_canary_cookie(shop: Shop) -> str:
    for browser in (Browser(shop.host) for _ in range(5)):
        if browser.get(shop.site.routers[0]).version == "2":
            return "".join(f"Cookie: {key}={value}\r\n" for key, value in browser.cookies.items())
    return ""


def request_metrics(site: Site, name: str) -> None:
    shop = Shop(site, name).start()
    wait_until_idle(shop)
    assert shop.get("/websocket", WEBSOCKET).status == 101
    assert shop.get("/events", "Accept: text/event-stream\r\n").status == 200
    assert shop.get("/hang", timeout_s=1.0).status == 0
    for protocol, measure in (("websocket", "requests"), ("sse", "requests"), ("http", "errors")):
        wait_for_count(shop, HistoryScope.PROTOCOLS, f"{shop.host} {protocol}", measure)
    latencies_s = read_points(shop, HistoryScope.HOSTS, shop.host, "p99")
    assert max(filter(math.isfinite, latencies_s)) < STREAM_S


def failing_rolling_update(fault: str, site: Site, name: str) -> None:
    shop = Shop(site, name).start()
    with steady_load(shop.get, PER_S):
        wait_for_count(shop, HistoryScope.HOSTS, shop.host, "requests")
        assert shop.deploy("2", fault)[0] == 0
        eventually(lambda: "requests are failing" in str(site.sdk.services.why(shop.name)), WAIT_S)
        output = site.cluster.skep("why", shop.name)
    assert re.search(
        r"of requests are failing .* likely cause is revision 2", " ".join(output.split())
    )
    assert f"skep service rollback {shop.name}" in output
    assert "CPU" not in output


def abandoned_uploads(site: Site, name: str) -> None:
    shop = Shop(site, name).start()
    # The router counts an upload with an invalid chunk as a server error.
    upload = partial(shop.get, "/hang", "Transfer-Encoding: chunked\r\n\r\nbroken\r\n", 0.5)

    def count_steps() -> int:
        return sum(
            point > 0 for point in read_points(shop, HistoryScope.HOSTS, shop.host, "errors")
        )

    with steady_load(upload, PER_S):
        eventually(lambda: count_steps() > 5, WAIT_S)
    assert not any(read_points(shop, HistoryScope.FAILURES, shop.host, "failures"))
    assert not site.sdk.services.get(shop.name).service.failing_routes


def grpc_metrics(site: Site, name: str) -> None:
    shop = Shop(site, name)
    assert shop.deploy("1", "grpc")[0] == 0
    wait_until_idle(shop)
    options = (("grpc.default_authority", shop.host), ("grpc.enable_http_proxy", 0))
    series = (shop, HistoryScope.PROTOCOLS, f"{shop.host} grpc")
    with grpc.insecure_channel(f"{site.routers[0]}:{HTTP_PORT}", options) as channel:
        echo: Callable[..., bytes] = channel.unary_unary("/Test/Echo")
        assert echo(b"ok", timeout=WAIT_S) == b"ok"
        wait_for_count(*series, "requests")
        assert not any(point > 0 for point in read_points(*series, "errors"))
        with pytest.raises(grpc.RpcError):
            echo(b"fail", timeout=WAIT_S)
        wait_for_count(*series, "errors")


def unrouted_canary(site: Site, name: str) -> None:
    canary = {"steps": ["50% for 2s"], "on_no_evidence": "promote"}
    update = {"x-strategy": "canary", "x-canary": canary, "monitor": "1s"}
    for version in "12":
        result = site.deploy(name, web=app(version) | {"deploy": {"update_config": update}})
        assert result.returncode == 0, result.stderr
    assert "only health was judged" in Shop(site, name).wait_for_verdict().verdict


SCENARIOS: dict[str, Callable[[Site, str], None]] = {
    "good": good_canary,
    "patient": partial(bad_canary, "hanging", WAIT_S, "revision 2 completed 0 requests"),
    "hanging": partial(bad_canary, "hanging", 3.0, FAILED),
    "refusing": partial(bad_canary, "refusing", 20.0, FAILED),
    "slow": partial(bad_canary, "slow", 20.0, "revision 2 had a latency above"),
    "protocols": request_metrics,
    "unrouted": unrouted_canary,
    "grpc": grpc_metrics,
    "rolling": partial(failing_rolling_update, "failing"),
    "forbidden": partial(failing_rolling_update, "forbidden"),
    "uploads": abandoned_uploads,
}


@pytest.fixture(scope="module", params=["relay", "kernel"])
def site(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Site]:
    with routed_cluster(request.param, tmp_path_factory.mktemp("site"), managers=3) as running:
        yield running


@pytest.fixture(scope="module")
def runs(site: Site) -> dict[str, Future[None]]:
    """Run the scenarios concurrently, because they mostly wait."""
    with ThreadPoolExecutor(4) as pool:
        return {name: pool.submit(scenario, site, name) for name, scenario in SCENARIOS.items()}


@pytest.mark.parametrize("name", SCENARIOS)
def test_scenario(runs: dict[str, Future[None]], name: str) -> None:
    runs[name].result()


def test_verdicts_survive_a_new_leader_and_a_router_restart_in_each_step(site: Site) -> None:
    """One release is good. The others start to fail in the first, second and third step."""
    canary = {"steps": [f"{share}% for 30s" for share in (20, 30, 50)], "min_requests": 50}
    shops = good, *bad = [Shop(site, f"steps{number}", canary) for number in range(4)]
    with contextlib.ExitStack() as stack, ThreadPoolExecutor() as pool:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        directory.chmod(0o755)
        for shop in pool.map(Shop.start, shops):
            stack.enter_context(steady_load(shop.get, PER_S))
        list(
            pool.map(lambda s: s.deploy("2", "", "--detach", OUTAGE=str(directory / s.name)), shops)
        )
        for step, shop in enumerate(bad):
            for running in (good, shop):
                assert running.wait_for(partial(has_observed, step, 1)).step == step
            leader = site.cluster.leader()
            routers = eventually(partial(site.cluster.running, "ingress"), WAIT_S)
            pid = site.sdk.tasks.get(routers[step % len(routers)]["id"]).status.pid
            assert pid is not None
            kill_pid(pid)
            site.cluster.kill(leader)
            (directory / shop.name).touch()
            site.cluster.start(leader)
            status = shop.wait_for_verdict()
            assert status.phase is CanaryPhase.ABORTED
            assert re.search(FAILED, reveal(status.verdict)), status.verdict
        status = good.wait_for_verdict()
    assert status.phase is CanaryPhase.PROMOTED, status.verdict


def test_a_router_without_service_metrics_pauses_the_release(site: Site) -> None:
    ports = ("--http-port", str(HTTP_PORT), "--https-port", str(HTTPS_PORT))
    enable = ("ingress", "enable", "--program", install_traefik(), *ports)
    site.cluster.skep(
        *enable, "--set", "metrics.prometheus.addServicesLabels=false", within_s=WAIT_S
    )
    shop = Shop(site, "outdated", {"steps": ["50% for 1s"], "timeout": "1s"}).start()
    shop.deploy("2", "failing", "--detach")
    status = shop.wait_for_verdict()
    assert status.is_held
    for command in (("service", "wait", "-p", "outdated"), ("service", "wait", "outdated_web")):
        result = site.cluster.run(*command, within_s=WAIT_S)
        assert result.returncode == Exit.NO_EVIDENCE, result.stderr
        assert "skep service approve outdated_web" in result.stderr
    assert "skep ingress enable" in status.verdict
    site.cluster.skep(*enable, within_s=WAIT_S)
    with steady_load(shop.get, PER_S):
        eventually(lambda: shop.wait_for_verdict().phase is CanaryPhase.ABORTED, WAIT_S)
