"""Task cell animations and replay on the overview page."""

from __future__ import annotations

import time
from pathlib import Path

from tests.browser.webdriver import Browser
from tests.support.local_cluster import LocalCluster, eventually

# Records the source and destination node of each cell animation.
WATCH = """
const animate = Element.prototype.animate;
const nodeAt = (transform) => {
  const origin = document.querySelector(".motion").getBoundingClientRect();
  const [x, y] = transform.match(/[-\\d.]+(?=px)/g).map(Number);
  return [...document.querySelectorAll(".hive li")].find((item) => {
    const { left, right, top, bottom } = item.getBoundingClientRect();
    const [across, down] = [origin.left + x, origin.top + y];
    return across >= left && across <= right && down >= top && down <= bottom;
  })?.querySelector(".name").textContent;
};
window.moves = [];
Element.prototype.animate = function (steps, ...rest) {
  window.moves.push(steps.map((item) => nodeAt(item.transform)));
  return animate.call(this, steps, ...rest);
};
"""

SLIDER_STEP_S = 1.0
GO_BACK = """
const slider = document.querySelector(".hour input");
slider.value = 3600 - Date.now() / 1000 + arguments[0];
slider.dispatchEvent(new Event("input"));
"""


def moves(page: Browser) -> list[list[str]]:
    """Return the source and destination node of each recorded animation."""
    recorded: list[list[str]] = page.run("return window.moves")
    return recorded


def drain(shared: LocalCluster, node: str) -> float:
    """Drain and reactivate a node, and return a time at which it was fully drained."""
    shared.skep("node", "update", node, "--availability", "drain")
    eventually(lambda: not shared.sdk.tasks.list(node=node), 60)
    empty_at = time.time() + SLIDER_STEP_S
    eventually(lambda: time.time() > empty_at + SLIDER_STEP_S, 60)
    shared.skep("node", "update", node, "--availability", "active")
    return empty_at


def test_cells_move_when_node_is_drained(page: Browser, shared: LocalCluster) -> None:
    page.run(WATCH)
    node = shared.running("demo_web")[0]["node"]
    drain(shared, node)
    eventually(lambda: any(a == node != b for a, b in moves(page)), 30, "a moving cell")
    shared.sdk.wait_converged(["demo_web"], timeout_s=60)


def test_cell_fills_when_task_starts_running(
    page: Browser, shared: LocalCluster, tmp_path: Path
) -> None:
    health = ("--health-cmd", f"test -e {tmp_path}/ready", "--health-interval", "200ms")
    slow = ("--health-start-period", "5m", "--detach", "--", "sleep", "1000")
    shared.skep("service", "create", "--name", "filling", *health, *slow)
    page.sees("filling", "0/1", within=".list")
    eventually(lambda: shared.tasks("filling")[0]["state"] == "starting", 60)
    page.sees("Converging", within=".list")
    page.run(WATCH)
    (tmp_path / "ready").touch()
    eventually(lambda: any(a == b for a, b in moves(page)), 30, "a filling cell")


def test_reduced_motion_disables_animations(page: Browser, shared: LocalCluster) -> None:
    page.resize(1440, 900, reduced_motion=True)
    page.run(WATCH)
    node = shared.running("demo_web")[0]["node"]
    drain(shared, node)
    page.sees(f"node {node}", "active", within=".events")
    assert moves(page) == []
    shared.sdk.wait_converged(["demo_web"], timeout_s=60)


def test_replay_includes_changes_before_page_load(
    page: Browser, address: str, shared: LocalCluster
) -> None:
    page.open("about:blank")
    node = shared.running("demo_web")[0]["node"]
    drained_at = drain(shared, node)
    shared.sdk.wait_converged(["demo_web"], timeout_s=60)
    page.open(address)
    page.sees("All services are healthy", "demo_web")
    page.run(WATCH)
    page.click("Replay")
    page.sees("as of", within=".hour")
    eventually(lambda: any(a == node != b for a, b in moves(page)), 60, "a moving cell")
    eventually(lambda: page.text(".hour output") == "now", 60)
    page.run(GO_BACK, drained_at)
    page.sees(f"{node}\ndrained", within=".hive")
    page.click("Back to now")
    eventually(lambda: "drained" not in page.text(".hive"), 10)
