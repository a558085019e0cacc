"""Browser tests of stopping, starting and jobs, and of the dialogs that all changes share."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.browser.webdriver import Browser
from tests.support.local_cluster import LocalCluster, eventually

FILE = """
services:
  db: {command: sleep 1000}
  web: {command: sleep 1000, depends_on: [db], scale: 1}
jobs:
  report: {command: "true", triggers: {schedule: ["0 3 * * *"]}}
"""
FAILING_MIGRATION = """
services:
  migrate: {command: "false", restart: "no"}
  web: {command: sleep 1000, depends_on: {migrate: {condition: service_completed_successfully}}}
"""


@pytest.fixture
def stack(page: Browser, shared: LocalCluster, tmp_path: Path) -> Browser:
    """The browser, opened on the page of a new stack."""
    (tmp_path / "day.yml").write_text(FILE)
    shared.sdk.stacks.deploy_file(tmp_path / "day.yml")
    shared.sdk.stacks.wait("day", timeout_s=60)
    page.click("Stacks")
    page.click("day")
    return page


def confirm(page: Browser, title: str, command: str) -> None:
    page.click(title)
    page.sees(command, within="dialog")
    page.click(title.split(":")[0].split(" stack")[0], "dialog button")


def test_stack_and_job_are_operated(stack: Browser, shared: LocalCluster, tmp_path: Path) -> None:
    stack.sees("at 03:00 every day", "Next run", "(in ", within="main")
    stack.screenshot(tmp_path / "stack.png")
    confirm(stack, "Run now: day_report", "skep run -d --no-deps service/day_report")
    stack.sees("1 complete", within="main")
    confirm(stack, "Pause: day_report", "skep job pause")
    eventually(lambda: getattr(shared.sdk.services.get("day_report").service.job, "is_paused"), 10)  # noqa: B009
    confirm(stack, "Resume: day_report", "skep job resume")
    confirm(stack, "Stop stack day", "skep stop -p day")
    eventually(lambda: not shared.running("day_web") and not shared.running("day_db"), 30)
    confirm(stack, "Start: day_web", "day_web will be started after day_db")
    shared.sdk.wait_converged(["day_web"], timeout_s=60)
    (before,) = eventually(lambda: shared.running("day_db"), 30)
    confirm(stack, "Restart stack day", "stopped services will be started: day_report")
    eventually(lambda: before["id"] not in {task["id"] for task in shared.running("day_db")}, 30)


def test_release_shows_its_failed_job(page: Browser, shared: LocalCluster, tmp_path: Path) -> None:
    (tmp_path / "night.yml").write_text(FAILING_MIGRATION)
    shared.sdk.stacks.deploy_file(tmp_path / "night.yml")
    page.click("Stacks")
    page.click("night")
    page.sees("Paused", "not deployed", within=".rollout")
    page.sees("night_migrate", "failed", within=".rollout [data-look=bad]")
    page.screenshot(tmp_path / "stack.png")


def test_dialog_keeps_input_and_applies_only_its_plan(
    stack: Browser, shared: LocalCluster, tmp_path: Path
) -> None:
    stack.resize(375, 720, is_dark=True)
    stack.click("Menu")
    stack.screenshot(tmp_path / "menu.png")
    assert stack.run("return document.documentElement.scrollWidth") == 375
    stack.click("Menu")
    stack.click("day_web")
    stack.click("Scale")
    stack.type("Replicas", "-1")
    stack.click("Review changes")
    stack.sees("invalid replica count", within="dialog")
    stack.screenshot(tmp_path / "form.png")
    assert stack.run("return document.querySelector('dialog input').value") == "-1"
    stack.type("Replicas", "2")
    stack.click("Review changes")
    stack.sees("the next deploy of stack day will undo", "1 task will be started", within="dialog")
    shared.sdk.services.scale("day_web", 3)
    stack.click("Scale", "dialog button")
    stack.sees("the plan has changed", "1 task will be stopped", within="dialog")
    stack.screenshot(tmp_path / "plan.png")
    assert shared.sdk.services.get("day_web").service.spec.replicas == 3
    stack.click("Scale", "dialog button")
    eventually(lambda: shared.sdk.services.get("day_web").service.spec.replicas == 2, 10)
    # The browser logs the rejected request.
    stack.errors()


def test_logs_page_shows_a_stack(page: Browser) -> None:
    page.click("Logs")
    page.click("demo", "main a")
    page.sees("Logs of demo", "demo_web.", within="main")
