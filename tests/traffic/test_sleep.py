"""Scale to zero, with real processes and the real router, on each data plane."""

from __future__ import annotations

import contextlib
import json
import os
import resource
import socket
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from skep.domain.base import replace
from skep.domain.options.option import with_value
from skep.domain.rows.sleep import SleepStatus
from skep.domain.spec.service import HealthCheck, ServiceSpec
from skep.netproxy.sleep.core import rules
from skep.netproxy.sleep.gate import HELD_LIMIT
from tests.support import sleepyweb
from tests.support.local_cluster import eventually
from tests.support.netcluster import TARGET, unavailable_reason
from tests.support.sleepers import ENTRIES, HTTP_PORT, WITHIN_S, Sleepers, sleepers


@pytest.fixture(scope="module", params=("relay", "kernel", "kernel-nft"))
def shared(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Sleepers]:
    if reason := unavailable_reason(request.param):
        pytest.skip(reason)
    with sleepers(request.param, tmp_path_factory.mktemp("sleep")) as site:
        yield site


@pytest.fixture
def site(shared: Sleepers) -> Iterator[Sleepers]:
    yield shared
    shared.net.clean_up()
    for log in shared.net.cluster.home.glob("*/logs/*.log"):
        text = log.read_text()
        assert "Traceback" not in text, text[text.index("Traceback") :][:3000]


def run_each(scenario: Callable[..., object], *arguments: Iterable[Any]) -> None:
    with ThreadPoolExecutor(16) as pool:
        list(pool.map(scenario, *arguments))


def test_a_post_wakes_a_slow_service_through_every_entry(site: Sleepers) -> None:
    specs = [
        site.spec(entry, delay_s=3.0, has_check=has_check)
        for has_check in (False, True)
        for entry in ENTRIES
    ]
    site.start_asleep(*specs)
    run_each(partial(site.post, body=os.urandom(5_000_000)), specs, ENTRIES * 2)
    site.wait_asleep(*specs)
    assert {site.row(spec).revision for spec in specs} == {1}
    why = site.net.cluster.skep("why", specs[0].name)
    assert "sleeping" in why
    assert "woken by a connection on node w1" in why
    assert site.net.problems() == []


def test_no_request_is_lost_while_falling_asleep(site: Sleepers) -> None:
    def scenario(spec: ServiceSpec, entry: str) -> None:
        def has_started_attempt(after: int) -> bool:
            return (site.row(spec).sleep or SleepStatus()).attempt > after

        def is_canceled() -> bool:
            first = site.post(spec, entry)
            status = site.row(spec).sleep or SleepStatus()
            eventually(partial(has_started_attempt, status.attempt), WITHIN_S)
            return bool(site.post(spec, entry, b"order")["listened_at"] == first["listened_at"])

        eventually(is_canceled, WITHIN_S, "a request cancels an attempt, and reaches the old task")
        # The old task is still stopping.
        eventually(lambda: site.row(spec).is_sleeping, WITHIN_S)
        site.post(spec, entry, b"order")

    specs = [site.spec(entry) for entry in ENTRIES]
    site.start_asleep(*specs)
    run_each(scenario, specs, ENTRIES)


def test_short_requests_and_silent_connections_keep_a_service_awake(site: Sleepers) -> None:
    busy = [site.spec(entry, idle_s=4, env={"PROTOCOL": "HTTP/1.0"}) for entry in ENTRIES]
    silent, unused = [site.spec("silent"), site.spec("silent")], site.spec("unused", idle_s=9)
    site.start_asleep(*busy, *silent, unused)
    with contextlib.ExitStack() as stack:
        sockets = []
        for spec, entry in zip(silent, ENTRIES, strict=False):
            site.post(spec, entry)
            address = site.address, site.locate(spec, entry)[0]
            sockets.append(stack.enter_context(socket.create_connection(address, WITHIN_S)))
            headers = f"Host: {spec.name}.test\r\nConnection: Upgrade\r\nUpgrade: websocket"
            sockets[-1].sendall(f"GET /socket HTTP/1.1\r\n{headers}\r\n\r\n".encode())
            assert b" 101 " in sockets[-1].recv(4096)
        run_each(site.post, [*busy, unused], [*ENTRIES, "port"])
        before = [site.row(spec).sleep for spec in (*busy, *silent)]

        def has_unused_slept() -> bool:
            run_each(site.post, busy, ENTRIES)
            return site.row(unused).is_sleeping

        eventually(has_unused_slept, WITHIN_S)
        assert [site.row(spec).sleep for spec in (*busy, *silent)] == before
        for connection in sockets:
            connection.sendall(b"still open\n")
            assert connection.recv(4096) == b"still open\n"
    site.wait_asleep(*busy, *silent)


def test_an_exec_session_keeps_a_service_awake(site: Sleepers, tmp_path: Path) -> None:
    if site.net.is_kernel:
        pytest.skip("it does not depend on the data plane")
    used, unused, flag = site.spec("used"), site.spec("unused", idle_s=5), tmp_path / "flag"
    site.start_asleep(used, unused)
    site.post(used, "port")
    script = f"touch {flag}; while test -e {flag}; do sleep 0.2; done"
    with ThreadPoolExecutor() as pool:
        session = pool.submit(site.net.cluster.skep, "exec", used.name, "--", "sh", "-c", script)
        eventually(lambda: site.post(used, "port") and flag.exists(), WITHIN_S)
        site.post(unused, "port")
        site.wait_asleep(unused)
        is_sleeping = site.row(used).is_sleeping
        flag.unlink()
    session.result()
    assert not is_sleeping
    site.wait_asleep(used)


def test_clients_get_an_error_if_no_task_starts(site: Sleepers) -> None:
    broken = with_value(site.spec("broken", wake_s=3), "task.run.command", ("no-such-program",))
    deaf = site.spec("deaf", delay_s=3600.0, wake_s=5)
    check = HealthCheck(test=("CMD", "true"))
    healthy = with_value(site.spec("healthy", delay_s=3600.0, wake_s=5), "task.run.health", check)
    site.start_asleep(broken, deaf, healthy)

    def fail(spec: ServiceSpec, entry: str) -> None:
        with pytest.raises(ConnectionError, match="502" if entry == "host" else "reset"):
            site.post(spec, entry)

    run_each(fail, [broken] * 3 + [deaf] * 3 + [healthy] * 3, ENTRIES * 3)
    why = partial(site.net.cluster.skep, "why")
    eventually(lambda: "no task was ready within the wake timeout" in why(broken.name), WITHIN_S)
    assert "no-such-program" in why(broken.name)
    assert f"not listening on port {TARGET}" in why(deaf.name)
    eventually(lambda: f"no task accepted them on port {TARGET}" in why(healthy.name), WITHIN_S)


def test_a_thousand_connections_pass_a_small_accept_queue(site: Sleepers) -> None:
    spec = site.spec("flooded", delay_s=3.0)
    site.start_asleep(spec)
    assert site.flood(spec, "port", 1000) == 1000


def test_a_node_starts_tasks_while_it_holds_many_connections(site: Sleepers) -> None:
    deaf, other = site.spec("deaf", delay_s=3600.0), site.spec("other", node="w1")
    site.start_asleep(deaf, other)
    _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
    address = site.address, site.locate(deaf, "port")[0]
    with contextlib.ExitStack() as stack:
        for _ in range(HELD_LIMIT + 100):
            with contextlib.suppress(ConnectionResetError):
                stack.enter_context(socket.create_connection(address, WITHIN_S))
        failure = eventually(lambda: (site.row(deaf).sleep or SleepStatus()).failure, WITHIN_S)
        assert failure is not None
        assert "too many were waiting" in failure.message
        descriptors = Path(f"/proc/{site.net.cluster.pid_of('w1.netproxy')}/fd").iterdir()
        assert sum(int(path.name) < 1024 for path in descriptors) < 512
        site.post(other, "port")


def test_a_restarted_netproxy_holds_connections(site: Sleepers) -> None:
    specs = [site.spec(entry) for entry in ENTRIES]
    site.start_asleep(*specs)
    cluster = site.net.cluster
    names = (row["name"] for row in cluster.processes() if row["kind"] == "netproxy")
    (netproxy,) = (name for name in names if "w1" in name)
    cluster.kill(netproxy)
    cluster.start(netproxy)
    site.net.settle(WITHIN_S)
    run_each(site.post, specs[1:], ENTRIES[1:])

    def has_router_reconnected() -> bool:
        with contextlib.suppress(ConnectionError):
            return bool(site.post(specs[0], "host"))
        return False

    eventually(has_router_reconnected, WITHIN_S)


def test_isolation_and_firewalls_apply_while_asleep(site: Sleepers) -> None:
    if not site.net.is_kernel:
        pytest.skip("the relay data plane does not isolate networks")
    private, public = replace(site.spec("private"), ports=(), routes=()), site.spec("public")
    other = site.net.network()
    site.start_asleep(private, public, site.spec("neighbor", network=other))
    outsider = site.start_client(other).ports[0].published or 0
    (vip,) = site.row(private).vips
    for host, port in ((vip.address, TARGET), (rules.HOST, rules.PREFERRED_PORT)):
        with pytest.raises(ConnectionError):
            site.post_to(outsider, f"/via/{host}/{port}")
    assert site.row(private).is_sleeping
    # The port is not declared, and the task sees the client's own address.
    (client,) = site.sdk.tasks.list(service=site.client.name)
    (address,) = (item.address for item in client.attachments if item.network_id == vip.network_id)
    assert site.post(private, "name")["peer"] == address
    # A host firewall opens published ports in its forward chain only.
    chain = "add chain ip wall input { type filter hook input priority 0; }"
    rule = f"add rule ip wall input ct state new ip saddr {site.net.own_address} drop"
    site.net.on("w1", "nft", f"add table ip wall; {chain}; {rule}").check_returncode()
    try:
        site.post(public, "port")
        own = site.net.own_address
        eventually(lambda: site.post(public, "port")["peer"] == own, WITHIN_S, "a direct path")
    finally:
        site.net.on("w1", "nft", "delete table ip wall")


def test_releases_previews_and_stops_of_a_sleeping_stack(site: Sleepers, tmp_path: Path) -> None:
    if site.net.plane == "kernel-nft":
        pytest.skip("it does not depend on the mode of the kernel data plane")
    cluster, file, web = (
        site.net.cluster,
        tmp_path / "stack.yml",
        replace(site.client, name="shop_web"),
    )

    def deploy(version: str, *flags: str, strategy: str = "rolling") -> int:
        delay = "invalid" if version == "bad" else "0"
        update: dict[str, object] = {"monitor": "3s", "x-strategy": strategy}
        if strategy == "canary":
            update["x-canary"] = {"promote": "manual", "share": "50%"}
        service = {
            "command": ["python3", "-S", sleepyweb.__file__, "{{.Task.Address}}", "7000", delay],
            "environment": {"VERSION": version},
            "x-http": {"host": "shop.test", "port": 7000},
            "x-autoscale": {"min": 0, "max": 1, "idle_timeout": "1s"},
            "deploy": {"update_config": update},
        }
        file.write_text(json.dumps({"name": "shop", "services": {"web": service}}))
        result = cluster.run("stack", "deploy", "-c", str(file), *flags, within_s=WITHIN_S)
        print(result.stdout, result.stderr)
        return result.returncode

    def read_version(host: str = "shop.test") -> str:
        return str(site.post_to(HTTP_PORT, "/", host)["version"])

    assert deploy("1") == deploy("preview", "--preview", "pr") == 0
    site.wait_asleep(web, replace(web, name="shop-pr_web"))
    assert "Converged; sleeping: shop_web" in cluster.skep("stack", "ls")
    assert "it is sleeping" in cluster.run("exec", web.name, "true").stderr
    assert read_version("pr.shop.test") == "preview"
    assert deploy("1") == 0
    assert site.row(web).is_sleeping

    assert deploy("bad") != 0
    assert read_version() == "1"
    site.wait_asleep(web)

    assert deploy("2", "--detach", strategy="canary") == 0
    eventually(lambda: (canary := site.row(web).canary) and canary.share, WITHIN_S)
    eventually(lambda: {read_version() for _ in range(20)} == {"1", "2"}, WITHIN_S)
    cluster.skep("service", "approve", web.name)
    site.wait_asleep(web)

    site.sdk.stacks.stop("shop")
    site.net.settle()
    with pytest.raises(ConnectionError, match="502"):
        read_version()
    cluster.skep("start", "-p", "shop", within_s=WITHIN_S)
    site.net.settle()
    assert read_version() == "2"
