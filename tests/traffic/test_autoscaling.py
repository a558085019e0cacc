"""Autoscaling on real CPU usage, requests through Traefik, and queues."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest

from skep.domain.rows.autoscale import AutoscaleStatus
from tests.support.local_cluster import eventually
from tests.support.netcluster import has_containers
from tests.support.pythonimage import PYTHON
from tests.traffic.routed import TARGET, WAIT_S, Browser, Site, app, routed_cluster

IDLE = ["python3", "-S", "-c", "import signal; signal.pause()"]
# Uses a fifth of a CPU while the file exists.
BURN = """
import os, sys, time
while True:
    until = time.process_time() + 0.025
    while os.path.exists(sys.argv[1]) and time.process_time() < until: pass
    time.sleep(0.1)
"""
BROKER = """
import http.server, socketserver, sys
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200 if self.headers["Authorization"] == "Basic YTpi" else 401)
        self.end_headers()
        self.wfile.write(b'{"messages": %s}' % open(sys.argv[3], "rb").read())
socketserver.TCPServer((sys.argv[1], int(sys.argv[2])), Handler).serve_forever()
"""


class Scaled:
    """A stack with an autoscaled service, `app`, and a file that controls its load."""

    def __init__(self, site: Site, directory: Path, stack: str) -> None:
        self.site, self.stack, self.name = site, stack, f"{stack}_app"
        self.file = directory / stack

    def task(self, command: list[str]) -> dict[str, Any]:
        """Return a service definition that can read the file, on the cluster's engine."""
        definition: dict[str, Any] = {"command": command, "stop_signal": "SIGKILL"}
        if has_containers(self.site.net.plane):
            mount = f"{self.file.parent}:{self.file.parent}:ro"
            definition |= {"x-engine": "docker", "image": PYTHON, "volumes": [mount]}
        return definition

    def deploy(self, service: dict[str, Any], policy: dict[str, Any], **more: Any) -> None:
        service = service | {"x-autoscale": {"scale_down_delay": "0s", **policy}}
        result = self.site.deploy(self.stack, app=service, **more)
        assert result.returncode == 0, result.stderr

    @property
    def replicas(self) -> int:
        return self.site.sdk.services.get(self.name).service.spec.replicas

    @property
    def status(self) -> AutoscaleStatus:
        return self.site.sdk.services.get(self.name).service.autoscale or AutoscaleStatus()

    def wait(self, condition: Callable[[], object]) -> None:
        try:
            eventually(condition, WAIT_S)
        except AssertionError:
            pytest.fail(self.site.cluster.skep("why", self.name))

    def wait_for(self, replicas: int) -> None:
        def has_converged() -> bool:
            view = self.site.sdk.services.get(self.name)
            return view.is_converged and view.running == view.service.spec.replicas == replicas

        self.wait(has_converged)


Create = Callable[[str], Scaled]


@pytest.fixture(scope="module", params=["relay", "containers"])
def create(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Create]:
    home = tmp_path_factory.mktemp("scale")
    # Tasks of other users cannot enter pytest's directories.
    with TemporaryDirectory() as files, routed_cluster(request.param, home) as site:
        os.chmod(files, 0o755)
        yield lambda stack: Scaled(site, Path(files), stack)


def cpu(scaled: Scaled) -> None:
    scaled.file.touch()
    burner = scaled.task(["python3", "-S", "-c", BURN, str(scaled.file)])
    scaled.deploy(burner, {"max": 2, "cpu": "3%", "warmup": "0s"})
    scaled.wait_for(2)
    scaled.file.unlink()
    scaled.wait_for(1)
    assert "autoscaled 1 -> 2: CPU usage" in scaled.site.cluster.skep("why", scaled.name)


def busy_start(scaled: Scaled) -> None:
    """Without a health check, the tasks are running while they are busy."""
    script = (
        "import time\nfor _ in range(120): sum(range(10**6 // 2)); time.sleep(0.1)\ntime.sleep(999)"
    )
    starter = scaled.task(["python3", "-S", "-c", script]) | {"deploy": {"replicas": 2}}
    scaled.deploy(starter, {"max": 4, "cpu": "2%"})
    scaled.wait_for(1)
    assert [decision.to_replicas for decision in scaled.status.decisions] == [1]


def requests(scaled: Scaled) -> None:
    host, pids = "scaled.example.org", set[int]()
    scaled.deploy(app("1") | {"x-http": [host]}, {"max": 3, "requests_per_second": 1})

    def is_served_by_all() -> bool:
        pids.update(Browser(host).get(router).pid for router in scaled.site.routers * 3)
        return len(pids - {0}) >= 3

    scaled.wait(is_served_by_all)
    scaled.wait_for(1)


def queue_url(scaled: Scaled) -> None:
    """The broker is known only by its name in the stack's network. The worker also sleeps."""
    scaled.file.write_text("15")
    arguments = ["{{.Task.Address}}", str(TARGET), str(scaled.file)]
    broker = scaled.task(["python3", "-S", "-c", BROKER, *arguments])
    queue = {"url": f"http://a:b@broker:{TARGET}/", "field": "messages"}
    queue |= {"target": "10", "interval": "5s"}
    policy = {"min": 0, "max": 3, "queue": queue, "idle_timeout": "1s"}
    scaled.deploy(
        scaled.task(IDLE), policy, broker=broker | {"expose": [TARGET], "x-template": True}
    )
    for length, replicas in ((15, 2), (0, 0), (11, 2)):
        scaled.file.write_text(str(length))
        scaled.wait_for(replicas)
    assert scaled.status.decisions[-1].from_replicas == 0


def queue_command(scaled: Scaled) -> None:
    """The command has the task's user and environment, and its time and output are limited."""
    scaled.file.write_text("import os; print(os.environ['N'] if os.getuid() else 'root')")
    user = "65534" if has_containers(scaled.site.net.plane) else "nobody"
    worker = scaled.task(IDLE) | {"user": user, "environment": {"N": "2"}}
    queue = {"command": f"python3 -S {scaled.file}", "target": 1, "interval": "5s", "timeout": "3s"}
    scaled.deploy(worker, {"max": 3, "queue": queue})
    scaled.wait_for(2)
    scaled.file.write_text("print(0, flush=True); import signal; signal.pause()")
    scaled.wait(lambda: "timed out after 3 s" in scaled.status.missing_data)
    scaled.file.write_text("print(2)")
    scaled.wait(lambda: not scaled.status.missing_data)
    scaled.file.write_text("while True: print('0' * 1000)")
    scaled.wait(lambda: "output is longer than" in scaled.status.missing_data)
    assert len(scaled.status.decisions) == 1


def rollback(scaled: Scaled) -> None:
    """Twenty scalings do not displace the previous release."""
    scaled.file.write_text("1")
    policy = {"max": 3, "queue": {"command": f"cat {scaled.file}", "target": 1, "interval": "5s"}}
    for version in ("9001", "9002"):
        scaled.deploy({"command": ["sleep", version]}, policy)
    for replicas in (2, 3) * 10:
        scaled.file.write_text(str(replicas))
        scaled.wait_for(replicas)
    # Without data, the autoscaler cannot restore a count that the rollback has lost.
    scaled.file.unlink()
    scaled.site.cluster.skep("service", "rollback", scaled.name, within_s=WAIT_S)
    service = scaled.site.sdk.services.get(scaled.name).service
    assert (service.spec.task.run.args[-1], service.spec.replicas, service.revision) == (
        "9001",
        3,
        3,
    )


def test_replica_counts_follow_the_load(create: Create) -> None:
    scenarios = [cpu, requests, queue_url, queue_command]
    if create("any").site.net.plane == "relay":
        scenarios += [busy_start, rollback]

    def run(scenario: Callable[[Scaled], None]) -> None:
        scaled = create(scenario.__name__.replace("_", "-"))
        scenario(scaled)
        scaled.site.sdk.stacks.remove(scaled.stack)

    with ThreadPoolExecutor(len(scenarios)) as pool:
        futures = [pool.submit(run, scenario) for scenario in scenarios]
    if errors := [error for future in futures if (error := future.exception())]:
        raise BaseExceptionGroup("scenarios failed", errors)


def test_silent_node_does_not_scale_down(create: Create) -> None:
    """The responsive node is idle, so its data alone would call for one replica."""
    on_cpu, on_requests = create("silent-cpu"), create("silent-rate")
    cluster, deploy = on_cpu.site.cluster, {"placement": {"max_replicas_per_node": 1}}
    on_cpu.deploy(
        on_cpu.task(IDLE) | {"deploy": deploy}, {"min": 2, "max": 2, "cpu": "50%", "warmup": "0s"}
    )
    web = app("1") | {"x-http": ["silent.example.org"]}
    on_requests.deploy(web, {"min": 2, "max": 2, "requests_per_second": 1})
    agent = cluster.pid_of("w2.agent")
    os.kill(agent, signal.SIGSTOP)
    try:
        for scaled in (on_cpu, on_requests):
            cluster.skep("service", "update", "--detach", "--autoscale-min", "1", scaled.name)
        on_cpu.wait(lambda: "no data from node w2" in on_cpu.status.missing_data)
        on_requests.wait(lambda: "router on node w2" in on_requests.status.missing_data)
        assert (on_cpu.replicas, on_requests.replicas) == (2, 2)
    finally:
        os.kill(agent, signal.SIGCONT)
    on_cpu.wait_for(1)
    on_requests.wait_for(1)
