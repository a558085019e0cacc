"""Accessibility checks of every page, using axe-core."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.browser.steps import ESCAPE, go_to, list_missing_views
from tests.browser.webdriver import Browser
from tests.clients.programs import install_node_packages
from tests.support.local_cluster import LocalCluster
from tests.support.restoring import restoring

AXE = "axe-core@4.14.1"
# Maps each path to text that appears once the page has loaded.
PAGES = {
    "/": "Production checklist",
    "/wall": "demo_web",
    "/service/demo_web": "serving on",
    "/stack/demo": "URL or port",
    "/stack/demo/releases": "Outcome",
    "/stack/demo/logs": "serving on",
    "/stack/vault/data": "vault_data",
    "/stack/demo/settings": "Stack file",
    "/node/w1": "CPUs",
    "/nodes": "w1",
    "/stacks": "demo",
    "/networks": "demo_default",
    "/files": "Create a secret",
    "/volumes": "vault_data",
    "/volume/vault_data": "Retained copies",
    "/images": "Built-in registry",
    "/operations": "No operations are in progress",
    "/backups": "possibly inconsistent",
    "/notifications": "Add channel",
    "/deploy": "start from an example",
    "/hosts": "vault.example.org",
    "/users": "Create user",
    "/logs": "vault",
    "/logs/stack/demo": "serving on",
    "/network/demo_default": "Used by",
    "/file/notes": "Used by",
    "/terminal/demo_web.1": "skep exec",
}
# Maps a page to the button of a dialog, and to text that appears once the dialog has loaded.
DIALOGS = {
    "/backups": ("Add a destination", "Secret access key"),
    "/hosts": ("Add hostname", "Serve HTTPS"),
    "/volume/vault_data": ("Restore", "Restore into"),
    "/stack/vault/settings": ("Remove stack vault", "skep stack rm"),
}
STACK = """
services:
  db:
    command: sleep 9000
    volumes: ["data:/data"]
    x-http: vault.example.org
    healthcheck: {test: "true", start_period: 60s, start_interval: 200ms}
volumes: {data: {}}
"""
CHECK = """
const found = await axe.run(document, { resultTypes: ["violations"] });
return found.violations.map((item) =>
    `${item.id}: ${item.help}: ${item.nodes.slice(0, 3).map((node) => node.html).join(" ")}`);
"""


@pytest.fixture(scope="session")
def axe() -> str:
    """The axe-core script, from its official npm package."""
    return (install_node_packages(AXE) / "node_modules/axe-core/axe.min.js").read_text()


@pytest.fixture(scope="module", autouse=True)
def vault(shared: LocalCluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Deploy a stack that gives the tables of hosts, volumes and backups a row."""
    (file := tmp_path_factory.mktemp("vault") / "compose.yaml").write_text(STACK)
    with restoring(shared):
        shared.skep("stack", "deploy", "-c", str(file), "vault", within_s=120)
        shared.skep("backup", "run", "vault_data", within_s=120)
        shared.skep("config", "create", "notes", str(file))
        yield


def test_every_view_is_checked() -> None:
    assert not list_missing_views(PAGES)


@pytest.mark.parametrize("is_dark", [False, True])
def test_pages_have_no_accessibility_violations(page: Browser, axe: str, *, is_dark: bool) -> None:
    page.resize(1440, 900, is_dark=is_dark)
    page.run(axe)
    problems = []
    for address, text in PAGES.items():
        go_to(page, address)
        page.sees(text, within="main")
        problems += [f"{address} {violation}" for violation in page.run(CHECK)]
    for address, (label, text) in DIALOGS.items():
        go_to(page, address)
        page.click(label)
        page.sees(text, within="dialog")
        problems += [f"{label} {violation}" for violation in page.run(CHECK)]
        page.keys(ESCAPE)
    assert not problems, "\n".join(problems)
