"""The first screen of every page: idle, during a release, after a failed one, and with a node down.

The screenshots are saved in the test's temporary directory, for a review by eye.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from skep.localcluster.namespaces import HOST_NUMBER
from tests.browser.conftest import running_ui
from tests.browser.steps import go_to, list_missing_views
from tests.browser.visitor import Visitor
from tests.browser.webdriver import Browser
from tests.support.distribution import distribution
from tests.support.dockerd import busybox_files, dockerd
from tests.support.git import git
from tests.support.images import image_of
from tests.support.local_cluster import LocalCluster, eventually, local_cluster
from tests.support.traefik import install_traefik

WITHIN_S = 180.0
PASSWORD = "hunter2"
SCREENS = {"desktop": (1440, 900), "phone": (390, 800)}
PAGES = (
    *("/", "/stacks", "/stack/shop", "/stack/shop/releases", "/stack/shop/logs"),
    *("/stack/shop/data", "/stack/shop/settings", "/service/shop_web", "/service/shop_db"),
    *("/nodes", "/node/w3", "/logs", "/hosts", "/images", "/files", "/file/shop_settings"),
    *("/volumes", "/volume/shop_data", "/backups", "/networks", "/network/shop_default"),
    *("/operations", "/users", "/notifications", "/deploy", "/terminal/shop_web.1", "/wall"),
)
DIAGNOSIS, ROLLOUT = "[aria-label=Diagnosis]", "[aria-label='Release in progress']"
SERVE = "mkdir -p /www; echo $$RELEASE >/www/index.html; echo listening; exec httpd -f -h /www"


class Shop:
    """A project in a Git checkout, with three web servers, an admin interface and a database."""

    def __init__(self, cluster: LocalCluster, directory: Path, image: str) -> None:
        self.cluster, self._directory, self._image = cluster, directory, image
        directory.mkdir()
        git(directory, "init")

    def release(self, subject: str, *, command: str = SERVE, delay: str = "0s") -> None:
        """Commit a change and start its release."""
        common = {"image": self._image, "init": True}
        environment = {"RELEASE": subject, "DB_PASSWORD": PASSWORD}
        web = {
            "command": ["sh", "-c", command],
            "x-http": "shop.example.org",
            "expose": [80],
            "healthcheck": {"test": "wget -qO- 127.0.0.1", "interval": "1s"},
            "deploy": {"replicas": 3, "update_config": {"monitor": "1s", "delay": delay}},
        }
        admin = {
            "command": ["sh", "-c", SERVE],
            "ports": ["8025:80"],
            "depends_on": {"web": {"condition": "service_healthy"}},
        }
        db = {
            "command": f"sh -c 'exec sleep 9000' --password={PASSWORD}",
            "volumes": ["data:/data"],
            "configs": ["settings"],
            "deploy": {"placement": {"constraints": ["node.hostname == w3"]}},
        }
        services = {
            "web": {**common, **web, "environment": environment},
            "admin": {**common, **admin, "environment": environment},
            "db": {**common, **db},
        }
        configs = {"settings": {"content": f"password = {PASSWORD}"}}
        file = {"name": "shop", "services": services, "volumes": {"data": {}}, "configs": configs}
        (self._directory / "compose.yaml").write_text(json.dumps(file))
        git(self._directory, "add", ".")
        git(self._directory, "commit", "-m", subject)
        self.cluster.sdk.stacks.deploy_file(self._directory / "compose.yaml")

    def wait(self) -> None:
        """Wait for the end of the release, whatever its outcome."""
        self.cluster.run("stack", "wait", "shop", within_s=WITHIN_S)


@contextmanager
def running_shop(directory: Path) -> Iterator[Shop]:
    """Run a cluster with a router, and two releases and a backup of the shop."""
    with ExitStack() as stack:
        engine = stack.enter_context(dockerd())
        flags = ("--managers=1", "--plane=kernel", "--engine=docker", "--docker-host", engine.url)
        cluster = stack.enter_context(local_cluster(directory / "home", *flags, stack=None))
        gateway = str(cluster.workers()[0]["address"]).rpartition(".")[0] + f".{HOST_NUMBER}"
        registry = stack.enter_context(distribution(directory, gateway))
        image = image_of((busybox_files(),), Env=["PATH=/bin"])
        reference = f"{registry.server}/acme/shop@{registry.push_image('acme/shop', '1', image)}"
        router = ("--engine=process", "--program", install_traefik())
        cluster.skep("ingress", "enable", *router, within_s=WITHIN_S)
        shop = Shop(cluster, directory / "shop", reference)
        for subject in ("Open the shop", "Add a search box"):
            shop.release(subject)
            cluster.skep("stack", "wait", "shop", within_s=WITHIN_S)
        cluster.skep("backup", "run", within_s=WITHIN_S)
        yield shop


def check_screens(visitor: Visitor, directory: Path) -> None:
    """Save each page's first screen, and check what must hold for all of them."""
    window, problems = visitor.window, list[str]()
    directory.mkdir()
    for screen, (width, height) in SCREENS.items():
        window.resize(width, height)
        for path in PAGES:
            labels = visitor.list_labels(path)
            window.run("document.activeElement.blur()")
            window.screenshot(directory / f"{screen}{path.replace('/', '-')}.png")
            text = window.text()
            # A stack file must remain valid if it is copied.
            prose = text.replace(window.text("pre.file"), "")
            faults = {
                "a confidential value": PASSWORD in text,
                "a whole digest or ID": re.search(r"[0-9a-f]{40}|\b[0-9a-z]{25}\b", prose),
                "repeated rollbacks": sum(label.startswith("Roll back") for label in labels) > 1,
                "a missing value": re.search(r"\b(undefined|NaN)\b", text),
                "overflow": window.run("return document.documentElement.scrollWidth") > width,
            }
            problems += (f"{screen} {path}: {name}" for name, fault in faults.items() if fault)
    assert not problems, "\n".join(problems)


def open_shop(window: Browser, *texts: str, within: str = "main") -> None:
    window.resize(*SCREENS["desktop"])
    go_to(window, "/stack/shop")
    window.sees(*texts, within=within, within_s=WITHIN_S)


def test_every_view_is_shown() -> None:
    assert not list_missing_views(PAGES)


@pytest.mark.host("root")
def test_first_screens(window: Browser, tmp_path: Path) -> None:
    with running_shop(tmp_path) as shop, running_ui(shop.cluster) as address:
        visitor = Visitor(window, address)
        eventually(lambda: window.text(".nodes").count("Memory") == 3, WITHIN_S, "the usage")
        assert window.run("return document.querySelectorAll('.nodes meter').length") == 9
        open_shop(window, "Healthy", "shop.example.org", "#2 Add a search box", within=".headline")
        window.sees("shop@", ":8025", within="[aria-label=Services]")
        assert not window.text(DIAGNOSIS) + window.text(ROLLOUT)
        check_screens(visitor, tmp_path / "idle")
        go_to(window, "/stack/shop/settings")
        window.click("Show confidential values")
        window.sees(f"DB_PASSWORD: {PASSWORD}", within=".file")

        shop.release("Add gift cards", delay="1h")
        open_shop(window, "#3 Add gift cards", "1 of 3 updated", "waiting for", within=ROLLOUT)
        window.sees("Current release: #2", within=".headline")
        assert not window.text(DIAGNOSIS)
        check_screens(visitor, tmp_path / "releasing")
        shop.release("Hurry up")
        shop.wait()

        shop.release("Switch the database driver", command="echo no driver >&2; exit 1")
        shop.wait()
        open_shop(window, "#5 (Switch the database driver) was rolled back", within=DIAGNOSIS)
        window.sees("Fix the problem", within=DIAGNOSIS)
        assert "skep " not in window.text(DIAGNOSIS)
        check_screens(visitor, tmp_path / "failed")
        open_shop(window, "View logs")
        window.click("View logs")
        window.sees("no driver", within=".lines")
        shop.release("Revert the driver")
        shop.wait()

        shop.cluster.kill("w3")
        open_shop(window, "shop_db is not running, because node w3 is down", within=DIAGNOSIS)
        check_screens(visitor, tmp_path / "node-down")
        window.open("about:blank")
        # The browser logs the requests for data on the lost node.
        window.errors()
