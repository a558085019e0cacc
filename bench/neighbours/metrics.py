"""Create metric series in the ingress routers, and query the history of many tasks."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import time
from array import array
from functools import partial
from pathlib import Path

import aiohttp

from bench.neighbours.attacker import (
    ATTACKER,
    HTTP_PORT,
    SETUP_S,
    VIEWER,
    Attacker,
    repeat,
    write_stack,
)
from skep.client import ClientError
from skep.domain.messages.history import MEASURES, HistoryScope, Subject
from skep.manager.cluster.timeseries.adapters.database import Database
from skep.manager.cluster.timeseries.core.minutes import POINTS, Block, Layout, SeriesKey

PORT = 7000
# The path selects the status code.
SERVER = """
import http.server, sys

class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def respond(self):
        self.send_response_only(int(self.path[1:] or 200))
        self.send_header("Content-Length", "0")
        self.end_headers()

    do_GET = do_POST = do_PUT = do_PATCH = do_DELETE = do_OPTIONS = respond

http.server.ThreadingHTTPServer((sys.argv[1], int(sys.argv[2])), Handler).serve_forever()
"""
METHODS = ("GET", "POST", "PUT", "PATCH", "DELETE", "OPTIONS")
MEDIA_TYPES = ("text/plain", "text/event-stream")
CODES = range(200, 1000)
CLIENTS = 4

TASKS = 1000
QUERIERS = 8


def write_site(home: Path, name: str) -> Path:
    """Write a stack file with a web server for the hostname NAME.example.org."""
    web = {
        "command": ["python3", "-S", "-c", SERVER, "{{.Task.Address}}", str(PORT)],
        "healthcheck": {"x-probe": {"tcp": PORT}, "start_period": "60s", "start_interval": "200ms"},
        "x-http": {"host": f"{name}.example.org", "port": PORT},
    }
    return write_stack(home, name, web=web)


async def create_series(attacker: Attacker) -> None:
    """Request every combination of status code, method and protocol from a preview's host."""
    name = f"{ATTACKER}-site"
    async with attacker.connect() as cluster:
        await cluster.stacks.deploy_file(write_site(attacker.home, name), preview="pr")
        await cluster.wait_converged((f"{name}-pr_web",), timeout_s=SETUP_S)
    requests = itertools.cycle(itertools.product(MEDIA_TYPES, METHODS, CODES, attacker.routers))

    async with aiohttp.ClientSession(headers={"Host": f"pr.{name}.example.org"}) as http:

        async def send() -> None:
            accept, method, code, router = next(requests)
            url, headers = f"http://{router}:{HTTP_PORT}/{code}", {"Accept": accept}
            async with http.request(method, url, headers=headers, allow_redirects=False):
                pass

        async with http.get(f"http://{attacker.routers[0]}:{HTTP_PORT}/") as response:
            attacker.report_started(f"the preview responds with {response.status}")
        await asyncio.gather(*(repeat(send) for _ in range(CLIENTS)))


def store_history(path: Path, tasks: int) -> None:
    """Add an hour of samples to a manager's history. No machine could run that many tasks."""
    row = array("f", range(len(MEASURES[Subject.TASK]))).tobytes()
    now_s = int(time.time()) // 60 * 60
    spans = {
        SeriesKey(Subject.TASK, "node", "crowd", str(slot)): slice(start, start + len(row))
        for slot, start in enumerate(range(0, tasks * len(row), len(row)))
    }
    layout, rows = Layout(spans, tasks * len(row)), (row * tasks,) * POINTS
    with contextlib.closing(Database(path)) as database:
        database.write(Block(at_s, "node", layout, rows) for at_s in range(now_s - 3600, now_s, 60))


async def query_history(attacker: Attacker) -> None:
    """As a viewer, keep querying an hour of all tasks at the highest resolution."""
    async with attacker.connect(VIEWER) as cluster:
        query = partial(cluster.history.get, HistoryScope.TASKS, since_s=3600, step_s=5)
        try:
            response = await query()
            summary = f"{len(response.series)} series with steps of {response.step_s} s"
        except ClientError as error:
            summary = type(error).__name__
        attacker.report_started(summary)
        await asyncio.gather(*(repeat(query) for _ in range(QUERIERS)))
