"""A cluster with ingress routers, stack files for `app.py`, and HTTP clients."""

from __future__ import annotations

import contextlib
import http.client
import json
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from tests.support.netcluster import Net, net_cluster, unavailable_reason
from tests.support.traefik import install_traefik

HTTP_PORT, HTTPS_PORT, TARGET = 8180, 8543, 7000
WAIT_S = 120.0


class Response(NamedTuple):
    """A response of `app.py`. Responses from the router itself have only a status."""

    status: int
    version: str = ""
    pid: int = 0


class Browser:
    """An HTTP client that keeps its cookies, and opens a new connection for each request."""

    def __init__(self, host: str, port: int = HTTP_PORT, **headers: str) -> None:
        self.cookies: dict[str, str] = {}
        self._port = port
        self._headers = {"Host": host, **headers}

    def get(self, address: str, path: str = "/") -> Response:
        cookie = "; ".join(f"{name}={value}" for name, value in self.cookies.items())
        with contextlib.closing(http.client.HTTPConnection(address, self._port, 30)) as connection:
            connection.request("GET", path, headers={**self._headers, "Cookie": cookie})
            response = connection.getresponse()
            version, _, pid = response.read().decode().partition(" ")
        for header in response.headers.get_all("Set-Cookie", ()):
            name, _, value = header.partition(";")[0].partition("=")
            self.cookies[name] = value
        if not pid.isdecimal():
            return Response(response.status)
        return Response(response.status, version, int(pid))


def app(version: str, **environment: str) -> dict[str, Any]:
    """Return the stack file definition of a service that runs `app.py`."""
    script = str(Path(__file__).with_name("app.py"))
    return {
        "command": ["python3", "-S", script, "{{.Task.Address}}", str(TARGET)],
        "environment": {"VERSION": version, **environment},
        "expose": [TARGET],
        "healthcheck": {
            "x-probe": {"tcp": TARGET},
            "start_period": "60s",
            "start_interval": "200ms",
        },
    }


class Site:
    """A cluster with a router on each worker."""

    def __init__(self, net: Net, directory: Path) -> None:
        self.net, self.cluster, self.sdk = net, net.cluster, net.sdk
        self.routers = [net.addresses[name] for name in net.workers]
        self._directory = directory

    def deploy(
        self, stack: str, *flags: str, **services: dict[str, Any]
    ) -> subprocess.CompletedProcess[str]:
        """Run `skep deploy` on a file with these services, regardless of the exit code."""
        path = self._directory / f"{stack}.yaml"
        path.write_text(json.dumps({"name": stack, "x-engine": "process", "services": services}))
        command = ("stack", "deploy") if "--detach" in flags else ("deploy",)
        return self.cluster.run(*command, *flags, "-c", str(path), within_s=WAIT_S)


@contextlib.contextmanager
def routed_cluster(
    plane: str, directory: Path, managers: int = 1, workers: int = 2
) -> Iterator[Site]:
    """Run a cluster with routers on a data plane of `netcluster.PLANES`."""
    if reason := unavailable_reason(plane):
        pytest.skip(reason)
    counts = ("--managers", str(managers), "--workers", str(workers))
    with net_cluster(plane, directory, *counts) as net:
        ports = ("--http-port", str(HTTP_PORT), "--https-port", str(HTTPS_PORT))
        program = ("--engine", "process", "--program", install_traefik())
        net.cluster.skep("ingress", "enable", *program, *ports, within_s=WAIT_S)
        yield Site(net, directory)


def deploy(site: Site, stack: str, *flags: str, **services: dict[str, Any]) -> str:
    result = site.deploy(stack, *flags, **services)
    assert result.returncode == 0, result.stderr
    site.net.settle()
    return result.stdout + result.stderr
