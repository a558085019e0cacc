"""Blue-green releases of containers, with TLS, custom Traefik labels and image volumes."""

from __future__ import annotations

import contextlib
import http.client
import ssl
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from skep.cli.errors import Exit
from tests.support.pythonimage import PYTHON, make_python_image
from tests.traffic.routed import (
    HTTPS_PORT,
    TARGET,
    WAIT_S,
    Browser,
    Site,
    app,
    deploy,
    routed_cluster,
)

WITH_VOLUME = "skep-test/volume:1"


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with routed_cluster("containers", tmp_path_factory.mktemp("blue")) as running:
        yield running


def container(version: str, image: str = PYTHON, **canary: str) -> dict[str, Any]:
    settings = {"keep_old": "1s", **canary}
    update = {"monitor": "1s", "x-strategy": "blue-green", "x-canary": settings}
    script = Path(__file__).with_name("app.py").read_text().replace("$", "$$")
    return app(version) | {
        "x-engine": "docker",
        "image": image,
        "command": ["python3", "-S", "-c", script, "0.0.0.0", str(TARGET)],
        "stop_signal": "SIGINT",
        "deploy": {"update_config": update},
    }


def get_over_tls(address: str, host: str, path: str) -> str:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    connection = http.client.HTTPSConnection(address, HTTPS_PORT, timeout=WAIT_S, context=context)
    with contextlib.closing(connection):
        connection.request("GET", path, headers={"Host": host})
        return connection.getresponse().read().decode().split()[0]


def test_tls_routes_and_custom_labels_follow_the_release(site: Site) -> None:
    labels = {
        "traefik.http.routers.Api.rule": "Host(`b.test`,`tls.test`) && PathPrefix(`/api`)",
        "traefik.http.routers.Api.tls.certResolver": "acme",
        "traefik.http.routers.Api.service": "Api@docker",
        "traefik.http.routers.Api.middlewares": "pages",
        "traefik.http.middlewares.pages.errors.status": "500",
        "traefik.http.middlewares.pages.errors.service": "Api",
        "traefik.http.services.Api.loadBalancer.sticky.cookie.secure": "true",
        "traefik.http.services.unused.loadbalancer.server.scheme": "h2c",
        "traefik.tcp.routers.raw.rule": "HostSNI(`*`)",
    }

    def versions(host: str) -> set[str]:
        return {get_over_tls(at, host, path) for at in site.routers * 20 for path in ("/", "/api")}

    for version in ("old", "new"):
        service = container(version, test_host="next.tls.test")
        service["deploy"]["labels"] = labels
        deploy(site, "tls", web=service | {"x-http": {"host": "tls.test", "tls": "auto"}})
    assert (versions("tls.test"), versions("next.tls.test")) == ({"old"}, {"new"})
    assert Browser("next.tls.test").get(site.routers[0]).status == 301
    site.cluster.skep(
        "service", "update", "--update-strategy", "canary", "--canary-share", "50", "tls_web"
    )
    site.net.settle()
    assert (versions("tls.test"), versions("next.tls.test")) == ({"old", "new"}, {"new"})
    site.cluster.skep("service", "approve", "tls_web")
    assert versions("tls.test") == versions("next.tls.test") == {"new"}


def test_image_volume_never_has_two_writers(site: Site) -> None:
    assert site.net.docker is not None
    make_python_image(site.net.docker, WITH_VOLUME, "VOLUME /data")
    deploy(site, "data", db=container("1"))
    result = site.deploy("data", db=container("2", WITH_VOLUME))
    assert result.returncode == Exit.ROLLED_BACK, result.stderr
    assert "single-writer storage" in result.stderr
    deploy(site, "data", db=container("2", WITH_VOLUME) | {"deploy": {}})
    site.cluster.skep("service", "scale", "data_db=0")
    service = container("3", WITH_VOLUME)
    service["deploy"]["replicas"] = 1
    result = site.deploy("data", db=service)
    assert result.returncode == Exit.USAGE, result.stderr
    assert "single-writer storage" in result.stderr
