"""Services that run `faulty.py`, and steady traffic for them."""

from __future__ import annotations

import contextlib
import itertools
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

from skep.domain.rows.canary import CanaryStatus
from tests.support.local_cluster import eventually
from tests.traffic.routed import HTTP_PORT, TARGET, WAIT_S, Site

DECIDED_S = 400.0
WEBSOCKET = "Connection: Upgrade\r\nUpgrade: websocket\r\n"


class Result(NamedTuple):
    """The outcome of one request. The status is 0 if there was no response."""

    sent_at: float
    status: int = 0
    version: str = ""


class Shop:
    """A stack with one routed service. `canary` has the `x-canary` settings, if it uses any."""

    def __init__(self, site: Site, stack: str, canary: dict[str, Any] | None = None) -> None:
        self.site, self.stack, self.canary = site, stack, canary
        self.name, self.host = f"{stack}_web", f"{stack}.example.org"
        self._routers = itertools.cycle(site.routers)

    def deploy(
        self, version: str, fault: str = "", *flags: str, **environment: str
    ) -> tuple[int, str]:
        """Deploy a version, and return the exit code and the output."""
        script = str(Path(__file__).with_name("faulty.py"))
        balancer = "traefik.http.services.web.loadbalancer.server"
        labels = {
            "traefik.enable": "true",
            "traefik.http.routers.web.rule": f"Host(`{self.host}`)",
            f"{balancer}.port": str(TARGET),
            f"{balancer}.scheme": "h2c" if fault == "grpc" else "http",
        }
        update = {} if self.canary is None else {"x-strategy": "canary", "x-canary": self.canary}
        web = {
            "command": [sys.executable, script, "{{.Task.Address}}", str(TARGET)],
            "environment": {"VERSION": version, "FAULT": fault, **environment},
            "healthcheck": {
                "x-probe": {"tcp": TARGET + 1},
                "start_period": "60s",
                "start_interval": "200ms",
            },
            "deploy": {"labels": labels, "update_config": {"monitor": "1s", **update}},
        }
        result = self.site.deploy(self.stack, *flags, web=web)
        return result.returncode, result.stdout + result.stderr

    def start(self, **environment: str) -> Shop:
        """Deploy version 1, and wait until every router serves it."""
        code, output = self.deploy("1", **environment)
        assert code == 0, output
        eventually(lambda: all(self.get().version for _ in self.site.routers), WAIT_S, self.host)
        return self

    def get(
        self, path: str = "/", headers: str = "", timeout_s: float = 20.0, body: str = ""
    ) -> Result:
        """Send a request through the next router, and read until the connection closes.

        With a body, the request is a POST.
        """
        sent_at, address = time.monotonic(), (next(self._routers), HTTP_PORT)
        closing = "" if headers == WEBSOCKET else "Connection: close\r\n"
        method, length = ("POST", f"Content-Length: {len(body)}\r\n") if body else ("GET", "")
        head = f"{method} {path} HTTP/1.1\r\nHost: {self.host}\r\n{closing}{length}{headers}"
        request = f"{head}\r\n{body}"
        with contextlib.suppress(OSError), socket.create_connection(address, timeout_s) as client:
            client.sendall(request.encode())
            if data := b"".join(iter(lambda: client.recv(4096), b"")).decode():
                version = data.partition("\r\n\r\n")[2].partition(" ")[0]
                return Result(sent_at, int(data.split()[1]), version if len(version) == 1 else "")
        return Result(sent_at)

    def wait_for(self, condition: Callable[[CanaryStatus], object]) -> CanaryStatus:
        """Wait until the release meets a condition or has a verdict, and return its status."""

        def poll() -> CanaryStatus | None:
            if not self.site.cluster.has_leader():
                return None
            update = self.site.sdk.services.get(self.name).service.update
            status = update.canary if update else None
            return status if status and (status.verdict or condition(status)) else None

        status = eventually(poll, DECIDED_S, f"the release of {self.name}")
        assert status is not None
        return status

    def wait_for_verdict(self) -> CanaryStatus:
        return self.wait_for(lambda _: False)


@contextlib.contextmanager
def steady_load(
    send: Callable[[], Result], per_s: float, rng: Random | None = None
) -> Iterator[list[Result]]:
    """Call `send` at a fixed rate, however long each call takes, and yield the growing results.

    With `rng`, the calls are a Poisson process instead of evenly spaced.
    """
    results: list[Result] = []
    stop = threading.Event()

    def pace() -> None:
        threads, due_at = list[threading.Thread](), time.monotonic()
        while not stop.wait(due_at - time.monotonic()):
            due_at += 1 / per_s if rng is None else rng.expovariate(per_s)
            threads.append(threading.Thread(target=lambda: results.append(send())))
            threads[-1].start()
        for thread in threads:
            thread.join()

    pacer = threading.Thread(target=pace)
    pacer.start()
    try:
        yield results
    finally:
        stop.set()
        pacer.join()
