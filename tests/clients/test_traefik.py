"""Tests of Traefik's `swarm` provider."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.clients.daemons import fetch, run_daemon
from tests.clients.dockercli import PLAIN, Docker
from tests.support.dockerd import BUSYBOX
from tests.support.local_cluster import eventually
from tests.support.ports import find_free_ports
from tests.support.traefik import install_traefik

SETTLED_S = 60.0
SERVER = ("httpd", "-f", "-p", "8080")
LABELS = {
    "traefik.http.routers.web.rule": "PathPrefix(`/`)",
    "traefik.http.services.web.loadbalancer.server.port": "8080",
}


class Traefik:
    """A running Traefik instance that serves its routes on `port`."""

    def __init__(self, port: int, api: int) -> None:
        self.port = port
        self._api = api

    def servers(self) -> list[str]:
        """Return the backend URLs of the `web` service."""
        service = fetch(self._api, "/api/http/services/web@swarm") or {}
        servers = service.get("loadBalancer", {}).get("servers") or ()
        return sorted(server["url"] for server in servers)


@pytest.fixture
def traefik(docker: Docker, tmp_path: Path) -> Iterator[Traefik]:
    """Traefik, polling the server every second. It needs only a viewer's credentials."""
    program, server = install_traefik(), docker.server.viewer or docker.server
    directory = server.environ.get("DOCKER_CERT_PATH")
    files = ("ca", "cert", "key") if directory else ()
    instance = Traefik(*find_free_ports(2))
    options = (
        f"--providers.swarm.endpoint={server.host}",
        *(f"--providers.swarm.tls.{name}={directory}/{name}.pem" for name in files),
        "--providers.swarm.refreshSeconds=1",
        f"--entryPoints.web.address=127.0.0.1:{instance.port}",
        f"--entryPoints.traefik.address=127.0.0.1:{instance._api}",
        "--api.insecure=true",
        "--global.checkNewVersion=false",
        "--global.sendAnonymousUsage=false",
    )
    with run_daemon([program, *options], tmp_path / "traefik.log", server.environ):
        yield instance


def test_all_tasks_have_a_route(docker: Docker, traefik: Traefik) -> None:
    docker("network", "create", "-d", "overlay", "front")
    labels = (word for pair in LABELS.items() for word in ("--label", "=".join(pair)))
    options = (
        *PLAIN,
        "--replicas",
        "2",
        "--network",
        "front",
        "--env=PASSWORD=hidden",
        *labels,
    )
    docker("service", "create", "-d", "--name", "web", *options, BUSYBOX, *SERVER)
    eventually(lambda: [] != traefik.servers() == addresses(docker, 2), SETTLED_S)
    docker("service", "scale", "-d", "web=3")
    eventually(lambda: [] != traefik.servers() == addresses(docker, 3), SETTLED_S)
    docker("service", "rm", "web")
    eventually(lambda: not traefik.servers(), SETTLED_S)


def addresses(docker: Docker, replicas: int) -> list[str]:
    """Return the URLs of the tasks, or an empty list unless there are exactly `replicas`."""
    ids = docker("service", "ps", "-q", "-f", "desired-state=running", "web").split()
    template = "{{(index .NetworksAttachments 0).Addresses}}"
    task_addresses = [docker("inspect", "--type", "task", "-f", template, task) for task in ids]
    urls = [f"http://{address.strip('[]').partition('/')[0]}:8080" for address in task_addresses]
    return sorted(urls) if len(urls) == replicas else []


def test_virtual_ip(docker: Docker, traefik: Traefik) -> None:
    """With the `lbswarm` label, Traefik sends requests to the service's virtual IP."""
    docker("network", "create", "-d", "overlay", "front")
    labels = [*(f"--label={key}={value}" for key, value in LABELS.items())]
    options = (*PLAIN, *labels, "--label=traefik.swarm.lbswarm=true", "--network", "front")
    docker("service", "create", "-d", "--name", "web", *options, BUSYBOX, *SERVER)
    (vip,) = eventually(lambda: docker.inspect("service", "web")["Endpoint"].get("VirtualIPs"), 20)
    address = vip["Addr"].partition("/")[0]
    eventually(lambda: traefik.servers() == [f"http://{address}:8080"], SETTLED_S)
