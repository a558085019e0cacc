"""Accessibility checks of every page, using axe-core."""

from __future__ import annotations

import pytest

from tests.browser.webdriver import Browser
from tests.clients.programs import install_node_packages

AXE = "axe-core@4.14.1"
# Maps each path to text that appears once the page has loaded.
PAGES = {
    "/": "Finish setting up",
    "/wall": "All services are healthy",
    "/service/demo_web": "serving on",
    "/stack/demo": "Stack file",
    "/node/w1": "CPUs",
    "/nodes": "w1",
    "/stacks": "demo",
    "/networks": "demo_default",
    "/files": "Create a secret",
    "/volumes": "There are no volumes",
    "/images": "Built-in registry",
    "/operations": "No operations are in progress",
    "/backups": "There are no backups",
    "/notifications": "There are no open incidents",
    "/hosts": "Enable ingress",
    "/users": "Create user",
    "/deploy": "Deploy",
}
GO = "history.pushState(null, '', arguments[0]); dispatchEvent(new PopStateEvent('popstate'))"
CHECK = """
const found = await axe.run(document, { resultTypes: ["violations"] });
return found.violations.map((item) =>
    `${item.id}: ${item.help}: ${item.nodes.slice(0, 3).map((node) => node.html).join(" ")}`);
"""


@pytest.fixture(scope="session")
def axe() -> str:
    """The axe-core script, from its official npm package."""
    return (install_node_packages(AXE) / "node_modules/axe-core/axe.min.js").read_text()


@pytest.mark.parametrize("is_dark", [False, True])
def test_pages_have_no_accessibility_violations(page: Browser, axe: str, *, is_dark: bool) -> None:
    page.resize(1440, 900, is_dark=is_dark)
    page.run(axe)
    problems = []
    for address, text in PAGES.items():
        page.run(GO, address)
        page.sees(text, within="main")
        problems += [f"{address} {violation}" for violation in page.run(CHECK)]
    assert not problems, "\n".join(problems)
