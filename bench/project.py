"""The part of `bench.edits` that deploys a project of eight services with Skep and with Compose.

Both get the same file, which has no update settings. Each request passes through `proxy`, `web` and
`api`. The servers start within milliseconds, so the results are the time that the tools add.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from bench.report import Effort, Row, paired, with_max_ratio
from tests.support.dockerd import BUSYBOX, Dockerd
from tests.support.imageshop import WITHIN_S
from tests.support.local_cluster import LocalCluster, get
from tests.support.netns import run_in

NAME = "store"
PORT = 8088
REQUEST_PERIOD_S = 0.05
FIRST, UNCHANGED, UPDATE = "first deploy", "deploy without changes", "update of six services"
LIMITS = {FIRST: 0.24, UNCHANGED: 0.19, UPDATE: 0.6}

HEALTHY = {"condition": "service_healthy"}
STARTED = {"condition": "service_started"}
COMPLETED = {"condition": "service_completed_successfully"}
CHECK = {"test": ["CMD", "wget", "-q", "-O-", "http://127.0.0.1/health"], "interval": "5s"}


def _run_until_stopped(command: str) -> list[str]:
    # As PID 1, BusyBox would ignore SIGTERM, and each stop would take the whole grace period.
    return ["sh", "-c", f"trap exit TERM; {command} & wait"]


def _serve(upstream: str = "") -> list[str]:
    """Return the command of a server whose /release is its own release, or that of `upstream`."""
    config = f"P:/release:{upstream}/release" if upstream else ""
    return _run_until_stopped(
        f"mkdir -p /www; cd /www; echo ok >health; echo -n $$RELEASE >release; "
        f"echo {config} >/etc/httpd.conf; httpd -f"
    )


def build_project(release: str) -> dict[str, object]:
    """Return the project's file. The six stateless services share the variable `RELEASE`."""
    stateless = {"image": BUSYBOX, "environment": {"RELEASE": release}}
    backends = {"db": HEALTHY, "cache": STARTED, "migrate": COMPLETED}
    worker = {**stateless, "command": _run_until_stopped("sleep 86400"), "depends_on": backends}
    services = {
        "db": {"image": BUSYBOX, "command": _serve(), "volumes": ["db:/www"], "healthcheck": CHECK},
        "cache": {"image": BUSYBOX, "command": _serve(), "volumes": ["cache:/www"]},
        "migrate": {
            **stateless,
            "command": ["wget", "-q", "-O-", "http://db/health"],
            "depends_on": {"db": HEALTHY},
        },
        "api": {**stateless, "command": _serve(), "healthcheck": CHECK, "depends_on": backends},
        "mailer": worker,
        "indexer": worker,
        "web": {
            **stateless,
            "command": _serve("api"),
            "healthcheck": CHECK,
            "depends_on": {"api": HEALTHY},
        },
        "proxy": {
            **stateless,
            "command": _serve("web"),
            "healthcheck": CHECK,
            "ports": [f"{PORT}:80"],
            "depends_on": {"web": STARTED},
        },
    }
    return {"name": NAME, "services": services, "volumes": {"db": {}, "cache": {}}}


@dataclass(frozen=True)
class Tool:
    """The commands with which Skep or Compose deploys and removes the project."""

    deploy: Sequence[str]
    remove: Sequence[str]
    environ: Mapping[str, str]
    address: str
    namespace: Path
    """The network namespace from which clients reach `address`."""

    def run(self, command: Sequence[str]) -> float:
        """Run a command, and return the seconds until it exits."""
        start_time = time.perf_counter()
        result = subprocess.run(
            command, env=self.environ, capture_output=True, text=True, timeout=WITHIN_S, check=False
        )
        assert result.returncode == 0, result.stdout + result.stderr
        return time.perf_counter() - start_time

    def fetch_release(self) -> str | None:
        """Request the release of `api` through the other servers. Return None on failure."""
        try:
            status, body = run_in(self.namespace, get, self.address, PORT, 5.0, "/release")
        except (OSError, http.client.HTTPException):
            return None
        return body if status == http.client.OK else None


def measure_project(
    effort: Effort, cluster: LocalCluster, engine: Dockerd, namespace: Path, file: Path
) -> Iterator[Row]:
    """Deploy, redeploy, update and remove the project, alternating between Skep and Compose.

    Compose uses `engine`, which runs in the network namespace `namespace`.
    """
    skep_command = (sys.executable, "-m", "skep.cli.main")
    skep = Tool(
        deploy=(*skep_command, "deploy", "-c", str(file)),
        remove=(*skep_command, "stack", "rm", "--volumes", "--force", NAME),
        environ=cluster.environ,
        address=str(cluster.workers()[0]["address"]),
        namespace=Path("/proc/self/ns/net"),
    )
    compose_command = ("docker", "compose", "-f", str(file))
    compose = Tool(
        deploy=(*compose_command, "up", "--detach", "--wait"),
        remove=(*compose_command, "down", "--volumes"),
        environ={**os.environ, **engine.environ},
        address="127.0.0.1",
        namespace=namespace,
    )
    ours, theirs = list[dict[str, float]](), list[dict[str, float]]()
    our_requests, their_requests = Counter[bool](), Counter[bool]()
    for _ in range(effort.select(5, 3, 1)):
        ours.append(_run_trial(skep, file, our_requests))
        theirs.append(_run_trial(compose, file, their_requests))
    for step, limit in LIMITS.items():
        row = Row(f"eight services: {step}", "s", 0.0, "compose up")
        row = paired(row, [trial[step] for trial in ours], [trial[step] for trial in theirs])
        yield with_max_ratio(row, limit)
    yield Row(
        "eight services: requests that fail in the update",
        "",
        our_requests[False],
        "compose up",
        their_requests[False],
        aim="0",
        is_ok=not our_requests[False],
        note=f"of {our_requests.total()} and {their_requests.total()} requests",
    )


def _run_trial(tool: Tool, file: Path, requests: Counter[bool]) -> dict[str, float]:
    """Return the seconds that each step took, and count the update's requests by their success."""
    file.write_text(json.dumps(build_project("1")))
    times_s = {FIRST: tool.run(tool.deploy), UNCHANGED: tool.run(tool.deploy)}
    assert tool.fetch_release() == "1"
    file.write_text(json.dumps(build_project("2")))
    with _send_requests(tool, requests):
        times_s[UPDATE] = tool.run(tool.deploy)
    assert tool.fetch_release() == "2"
    tool.run(tool.remove)
    return times_s


@contextlib.contextmanager
def _send_requests(tool: Tool, requests: Counter[bool]) -> Iterator[None]:
    is_over = threading.Event()

    def send() -> None:
        while not is_over.wait(REQUEST_PERIOD_S):
            requests[tool.fetch_release() is not None] += 1

    client = threading.Thread(target=send)
    client.start()
    try:
        yield
    finally:
        is_over.set()
        client.join()
