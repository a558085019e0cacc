"""Comparing a canary, updating an image, following a repository and rotating a secret."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.browser.conftest import running_ui
from tests.browser.steps import background_traffic, fill, go_to
from tests.browser.webdriver import Browser
from tests.support.distribution import distribution
from tests.support.dockerd import dockerd
from tests.support.git_server import git_server
from tests.support.images import make_image
from tests.support.local_cluster import LocalCluster, eventually, local_cluster
from tests.support.traefik import install_traefik

HOST, HTTP_PORT, HTTPS_PORT = "web.example.org", 8380, 8743
WITHIN_S = 120.0
SERVER = """
import http.server, os, sys
class Answer(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_error(int(os.environ["STATUS"]))
http.server.ThreadingHTTPServer((sys.argv[1], 8080), Answer).serve_forever()
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[LocalCluster, str]]:
    with dockerd() as engine:
        flags = ("--managers=1", "--workers=1", "--docker-host", engine.url, "--engine=docker")
        home = tmp_path_factory.mktemp("releases")
        with local_cluster(home, *flags, stack=None) as cluster, running_ui(cluster) as address:
            yield cluster, address


@pytest.fixture
def cluster(site: tuple[LocalCluster, str], window: Browser) -> Iterator[LocalCluster]:
    window.resize(1440, 900)
    window.open(site[1])
    window.sees("Overview")
    window.errors()
    yield site[0]
    errors = window.errors()
    window.open("about:blank")
    assert errors == []


def take_screenshots(window: Browser, path: Path) -> None:
    window.screenshot(path.with_suffix(".png"))
    window.resize(375, 1100, is_dark=True)
    assert window.run("return document.documentElement.scrollWidth") <= 375
    window.screenshot(path.with_suffix(".phone.png"))
    window.resize(1440, 900)


def test_failing_canary_is_aborted(window: Browser, cluster: LocalCluster, tmp_path: Path) -> None:
    router = ("--engine=process", "--program", install_traefik())
    ports = ("--http-port", str(HTTP_PORT), "--https-port", str(HTTPS_PORT))
    cluster.skep("ingress", "enable", *router, *ports, within_s=WITHIN_S)
    flags = ("--http", f"host={HOST},port=8080", "--env=STATUS=200", "--update-monitor=0s")
    command = ("--engine=process", "--", "python3", "-c", SERVER, "{{.Task.Address}}")
    cluster.skep("service", "create", "--name=web", *flags, *command, within_s=WITHIN_S)
    release = ("--update-strategy=canary", "--canary-share=50", "--env-add=STATUS=500")
    cluster.skep("service", "update", "web", *release, within_s=WITHIN_S)
    go_to(window, "/service/web")
    window.sees("Too little data", "No verdict", within=".canary")
    assert "0.0%" not in window.text(".canary")
    with background_traffic(str(cluster.workers()[0]["address"]), HTTP_PORT, HOST):
        window.sees("(100.0%)", "0 (0.0%)", " ms", within=".canary table", within_s=WITHIN_S)
        eventually(lambda: "too little" not in window.text(".canary table"), WITHIN_S)
    window.sees("100.0% of requests to revision 2 have failed", within=".canary .alarm")
    window.click("Promote", ".rollout button")
    window.sees("warning: 100.0% of requests", within="dialog")
    window.click("Cancel", "dialog button")
    window.sees("Resource usage", "Memory")
    # The charts cover the life of the service, not the last hour.
    window.sees("Last ", within="section:has(> details > .marks)")
    assert "Last 60 min" not in window.text("main")
    assert "skep service approve" not in window.text("main")
    take_screenshots(window, tmp_path / "canary")
    window.click("Abort", ".rollout button")
    window.click("Abort", "dialog button")
    eventually(lambda: not window.text(".canary"), WITHIN_S)
    assert dict(cluster.sdk.services.get("web").service.spec.task.run.env) == {"STATUS": "200"}
    take_screenshots(window, tmp_path / "charts")


def test_follow_rotate_and_resume(window: Browser, cluster: LocalCluster, tmp_path: Path) -> None:
    seen = tmp_path / "seen"
    web = {
        "command": ["sh", "-c", f"printenv KEY > {seen}; exec sleep 900"],
        "environment": {"KEY": '{{secret "key"}}'},
        "deploy": {"update_config": {"monitor": "0s"}},
    }
    stack = json.dumps(
        {"x-engine": "process", "services": {"web": web}, "secrets": {"key": {"file": "key"}}}
    )

    def wait_for(value: str) -> None:
        eventually(lambda: seen.exists() and seen.read_text().strip() == value, WITHIN_S)
        cluster.skep("service", "wait", "-p", "shop", within_s=WITHIN_S)

    with git_server(tmp_path) as git:
        commit = git.commit({"compose.yaml": stack, "key": "first"})
        go_to(window, "/stacks")
        window.click("Follow a repository")
        fill(window, name="shop", url=f"{git.url}/shop", access="token", password="hunter2")
        certificate = (tmp_path / "git.pem").read_text()
        fill(window, privileged=True, is_custom=True, ca_certificate=certificate)
        take_screenshots(window, tmp_path / "form")
        window.click("Review changes")
        window.sees(commit[:12], "shop_web will be created", "admin permissions", within="dialog")
        assert "hunter2" not in window.text("dialog")
        take_screenshots(window, tmp_path / "plan")
        window.click("Follow a repository", "dialog button")
        window.sees("/hooks/git/shop", within="dialog")
        window.click("Close")
        wait_for("first")
        assert git.authorizations[-1]

        go_to(window, "/file/shop_key")
        window.click("Rotate")
        fill(window, data="second")
        window.click("Review changes")
        window.sees("this will pause deploys from Git", "shop_web will be updated", within="dialog")
        take_screenshots(window, tmp_path / "rotate")
        window.click("Rotate", "dialog button")
        window.click("Close")
        wait_for("second")

        go_to(window, "/stack/shop")
        window.sees("paused after", "Resume", within=".git")
        take_screenshots(window, tmp_path / "stack")
        window.click("Resume", ".git button")
        window.click("Resume", "dialog button")
        wait_for("first")
        window.click("Settings")
        window.click("Unfollow", ".git button")
        window.click("Unfollow", "dialog button")
        window.sees("Follow a repository", within=".page .git")
        assert not cluster.sdk.git.list()


def test_image_update(window: Browser, cluster: LocalCluster, tmp_path: Path) -> None:
    with distribution(tmp_path) as registry:
        for tag in ("1.0", "1.1", "2.0"):
            registry.push_index("db", tag, {"linux/amd64": make_image({"version": tag.encode()})})
        flags = ("--engine=docker", "--replicas=0", "--mount=type=volume,src=data,dst=/data")
        cluster.skep("service", "create", "--name=db", *flags, f"{registry.server}/db:1.0")
        go_to(window, "/images")
        window.click("Check now")
        window.click("Check now", "dialog button")
        window.sees("outdated", "newer tag 1.1", "Update to 2.0", within_s=WITHIN_S)
        take_screenshots(window, tmp_path / "images")
        window.click("Update to 1.1")
        window.sees("db has storage", "skep service update --image", within="dialog")
        take_screenshots(window, tmp_path / "update")
        window.click("Update to 1.1", "dialog button")
        eventually(
            lambda: cluster.sdk.services.get("db").service.spec.task.run.image.endswith(":1.1"),
            WITHIN_S,
        )
