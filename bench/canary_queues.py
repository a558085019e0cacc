"""The part of `bench.canary` that releases busy servers, both simulated and real."""

from __future__ import annotations

import dataclasses
import itertools
import subprocess
import sys
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random

from bench.report import Row, at_most
from skep.domain.rows.canary import CanaryPhase, CanaryStatus
from skep.domain.tasktext import reveal
from skep.manager.controllers.analysis.core.judge import Action
from tests.support.canary_model import Outcome
from tests.support.local_cluster import eventually
from tests.support.queue_model import Backlog, Servers, simulate_queues
from tests.traffic.judged import Shop, steady_load
from tests.traffic.routed import TARGET, WAIT_S, Site

CELLS = tuple(itertools.product((0.3, 0.5, 0.7, 0.85), (1, 4)))
"""The load, and the number of workers in a task."""
SERVICES = (
    Servers(5, 1, distribution="exponential", backlog=Backlog.TIMES_OUT),
    Servers(5, 3, distribution="log-normal", backlog=Backlog.REJECTS),
    Servers(10, 2, distribution="bimodal"),
    Servers(20, 4, distribution="log-normal", backlog=Backlog.TIMES_OUT, has_stalls=True),
    Servers(50, 9, distribution="exponential"),
    Servers(100, 2, distribution="constant", backlog=Backlog.REJECTS, has_stalls=True),
)
GUNICORN = "gunicorn==23.0.0"
REAL_PER_S, REAL_LOAD, CONCURRENT_RELEASES = 12.0, 0.7, 10
_APP = """
import os, random, time

def app(environ, start_response):
    time.sleep(random.expovariate(1 / float(os.environ["MEAN_S"])))
    start_response("200 OK", [("Content-Length", "1")])
    return [os.environ["VERSION"].encode()]
"""


def measure_cell(load: float, workers: int, count: int) -> Iterator[Row]:
    """Yield the worst results among `SERVICES`, for `count` good releases of each."""
    name = f"{load:.0%} load, {workers} worker{'s' * (workers > 1)}"
    services = [service._replace(load=load, workers=workers) for service in SERVICES]
    good = [_simulate(service, count) for service in services]
    row = at_most(f"{name}, good: stopped", "%", max(map(percent_stopped, good)), 2)
    yield dataclasses.replace(row, note=f"worst of {len(good)} cases, {count} releases each")
    yield Row(f"{name}, good: paused", "%", max(percent(case, Action.PAUSE) for case in good))
    for fault, errors, slowdown in (("a third fails", 1 / 3, 1), ("5 times slower", 0, 5)):
        bad = (service._replace(canary_errors=errors, slowdown=slowdown) for service in services)
        worst = min(percent_stopped(_simulate(case, max(count * 2 // 5, 1))) for case in bad)
        yield Row(f"{name}, {fault}: stopped", "%", worst, aim=">= 95", is_ok=worst >= 95)


def percent(outcomes: Sequence[Outcome], action: Action = Action.ROLL_BACK) -> float:
    """Return the percentage of releases that ended with an action."""
    return 100 * sum(outcome.decision.action is action for outcome in outcomes) / len(outcomes)


def percent_stopped(outcomes: Sequence[Outcome]) -> float:
    """Return the percentage of releases that were rolled back or withdrawn."""
    return percent(outcomes) + percent(outcomes, Action.WITHDRAW)


def _simulate(servers: Servers, count: int) -> list[Outcome]:
    rng = Random(repr(servers))
    return [simulate_queues(rng, servers) for _ in range(count)]


def measure_gunicorn(site: Site, directory: Path, count: int) -> Iterator[Row]:
    """Release unchanged gunicorn `count` times with the default settings, from 1 to 4 replicas."""
    pip = (sys.executable, "-m", "pip", "install", "--quiet", "--target", str(directory))
    subprocess.run((*pip, GUNICORN), check=True, stdout=sys.stderr)
    (directory / "sleeper.py").write_text(_APP)
    directory.chmod(0o755)
    with ThreadPoolExecutor(CONCURRENT_RELEASES) as pool:
        statuses = list(pool.map(lambda n: _release_gunicorn(site, directory, n), range(count)))
    name = f"real, gunicorn at {REAL_LOAD:.0%} load"
    aborted = [reveal(s.verdict) for s in statuses if s.phase is CanaryPhase.ABORTED]
    row = at_most(f"{name}: rolled back, of {count}", "", len(aborted), 1)
    yield dataclasses.replace(row, note="; ".join(aborted))
    paused = [reveal(status.verdict) for status in statuses if status.is_held]
    yield Row(f"{name}: paused or withdrawn, of {count}", "", len(paused), note="; ".join(paused))


def _release_gunicorn(site: Site, directory: Path, number: int) -> CanaryStatus:
    shop, replicas = Shop(site, f"gunicorn{number}"), 1 + number % 4
    address = f"{{{{.Task.Address}}}}:{TARGET}"

    def deploy(version: str, *flags: str) -> None:
        web = {
            "command": [sys.executable, "-m", "gunicorn", "--bind", address, "sleeper:app"],
            "environment": {
                "PYTHONPATH": str(directory),
                "MEAN_S": str(REAL_LOAD * replicas / REAL_PER_S),
                "VERSION": version,
            },
            "x-http": {"host": shop.host, "port": TARGET},
            "deploy": {"replicas": replicas, "update_config": {"x-strategy": "canary"}},
        }
        result = site.deploy(shop.stack, *flags, web=web)
        assert result.returncode == 0, result.stderr

    deploy("1")
    eventually(lambda: all(shop.get().version for _ in site.routers), WAIT_S, shop.host)
    with steady_load(shop.get, REAL_PER_S, Random(number)):
        deploy("2", "--detach")
        status = shop.wait_for_verdict()
    site.cluster.skep("stack", "rm", shop.stack, within_s=WAIT_S)
    return status
