"""Checks that what a user needs first is visible, and stands out."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.browser.webdriver import Browser
from tests.support.local_cluster import LocalCluster

SERVICE = "accounting_monthly_invoice_renderer_for_customers"
FILE = """
services:
  monthly_invoice_renderer_for_customers: {command: "sh -c 'echo no database; exit 1'"}
jobs:
  export: {command: "true", triggers: {manual: true}}
"""


@pytest.fixture
def broken(page: Browser, shared: LocalCluster, tmp_path: Path) -> Browser:
    """The overview of a cluster with a crash loop and a manual job."""
    (tmp_path / "accounting.yml").write_text(FILE)
    shared.sdk.stacks.deploy_file(tmp_path / "accounting.yml")
    page.resize(1280, 900)
    page.sees("non-zero exit", within=".services")
    return page


def edge(page: Browser, selector: str, side: str) -> float:
    script = "return document.querySelector(arguments[0]).getBoundingClientRect()[arguments[1]]"
    return float(page.run(script, selector, side))


def style(page: Browser, selector: str, name: str, pseudo: str | None = None) -> str:
    script = "return getComputedStyle(document.querySelector(arguments[0]), arguments[1])"
    return str(page.run(f"{script}[arguments[2]]", selector, pseudo, name))


def test_overview_leads_to_the_cause_of_a_crash(broken: Browser) -> None:
    broken.find("main a", "Deploy a stack file")
    broken.find("#pages a", "Nodes")
    broken.sees("idle", within=".services")
    assert edge(broken, ".services table", "right") < edge(broken, ".nodes", "left")
    assert "✓" in style(broken, ".services [data-look=good] .words", "content", "::before")
    broken.click(SERVICE, ".services a")
    broken.sees("no database", within=".lines")
    assert edge(broken, ".lines", "top") < min(900, edge(broken, "#tasks", "top"))
    broken.sees("View logs", "Details", within="[aria-label=Diagnosis]")
    assert "skep service logs" not in broken.text("[aria-label=Diagnosis]")
    broken.click("Events in this time range", "summary")
    broken.sees("(repeatedly)", within=".marks", within_s=90)
    assert style(broken, ".headline .removes", "color") != style(broken, "h1", "color")
    broken.click("accounting", "[aria-label=Breadcrumb] a")
    broken.sees("Failing", within="td [data-look=bad]")
    broken.sees("non-zero exit", within="[aria-label=Diagnosis]")


def test_long_form_shows_its_buttons_and_required_fields(page: Browser) -> None:
    page.click("Backups")
    page.click("Add a destination")
    page.resize(375, 600)
    page.sees("Review changes", within="dialog")
    assert edge(page, "dialog .main", "bottom") < edge(page, "dialog", "bottom")
    assert "required" in style(page, "dialog label:has([name=url]) span", "content", "::after")
    assert style(page, "dialog label:has([name=region]) span", "content", "::after") == "none"
