"""Log search in the web UI and the CLI, across more releases than the task history holds."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.browser.steps import ENTER
from tests.browser.webdriver import Browser
from tests.support.local_cluster import LocalCluster, eventually
from tests.support.restoring import restoring

RELEASES = range(1, 9)
# The lines have different timestamps, so that a truncated search can continue.
NOISE = 'for i in 1 2 3; do seq -f "noise $$i-%g." 1000; sleep 1; done; exec sleep 86400'


def deploy_releases(shared: LocalCluster, file: Path) -> None:
    """Deploy eight releases of the stack "blog"."""
    for number in RELEASES:
        script = f"echo started {number}.; echo Timeout in release {number}. >&2; exec sleep 86400"
        app = {"command": ["sh", "-c", script], "deploy": {"update_config": {"monitor": "100ms"}}}
        noisy = {"command": ["sh", "-c", NOISE]}
        file.write_text(json.dumps({"services": {"app": app, "noisy": noisy}}))
        shared.skep("stack", "deploy", "-c", str(file), "blog")


@pytest.fixture(scope="module", autouse=True)
def releases(shared: LocalCluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    with restoring(shared):
        deploy_releases(shared, tmp_path_factory.mktemp("blog") / "compose.yaml")
        yield


def open_stack(page: Browser) -> None:
    page.click("Stacks")
    page.click("blog")
    page.click("Logs", ".tabs a")
    page.sees("started 8.", within=".lines")


def list_releases(text: str) -> list[int]:
    return [int(number) for number in re.findall(r"Timeout in release (\d+)", text)]


def test_command_shows_all_releases(shared: LocalCluster) -> None:
    result = shared.run("logs", "-p", "blog", "--since", "1h", "app")
    assert (result.returncode, list_releases(result.stderr)) == (0, list(RELEASES))
    assert "warning" not in result.stderr
    labels = [re.findall(r"\(rev (\d)\)", line) for line in result.stdout.splitlines()]
    assert labels == [*([str(number)] for number in RELEASES[:-1]), []]
    result = shared.run("logs", "-p", "blog", "--revision", "2", "--grep", "started|Timeout")
    assert (list_releases(result.stderr), result.stdout.count("\n")) == ([2], 1)
    assert shared.run("logs", "-p", "blog", "--grep", "(").returncode == 2


def test_search_covers_earlier_releases_and_can_be_shared(page: Browser) -> None:
    open_stack(page)
    page.type("Search logs", f"timeout{ENTER}")
    page.sees("Found 8 lines.", "rev 1", within=".output")
    assert list_releases(page.text(".lines")) == list(RELEASES)
    color = "return getComputedStyle(document.querySelector(arguments[0])).color"
    assert page.run(color, ".lines .stderr span") == page.run(color, ".lines")

    link = page.run("return location.href")
    page.open("about:blank")
    page.open(link)
    page.sees("Found 8 lines.", within=".output")
    page.run("document.querySelector('.lines a').click()")
    page.sees("Timeout in release 1.", within=".lines [aria-current]")
    page.sees("started 1.", within=".lines")
    page.click("Back to results")
    page.sees("Found 8 lines.", within=".output")

    page.type("Search logs", f"({ENTER}")
    page.sees("pattern", within=".output .problem")
    page.type("Search logs", f"never logged{ENTER}")
    page.sees("No matching lines.", within=".output")


def test_revision_links_to_its_logs(page: Browser) -> None:
    page.click("blog_app")
    page.click("Logs of revision 7")
    page.sees("Found 2 lines.", within=".output")
    assert list_releases(page.text(".lines")) == [7]


def test_truncated_search_continues(page: Browser) -> None:
    open_stack(page)
    page.type("Search logs", f"noise{ENTER}")
    page.sees("Showing only the first 2,000 lines", "noise 1-1.", within=".output")
    assert "noise 3-1." not in page.text(".lines")
    page.click("Show later lines")
    page.sees("Found", "noise 3-1.", "noise 3-1000.", within=".output")


def test_leaving_the_page_closes_the_stream(page: Browser) -> None:
    page.run("""window.sockets = [];
        window.WebSocket = class extends WebSocket {
            constructor(...options) { super(...options); sockets.push(this); }
        };""")
    open_stack(page)
    page.run("""document.querySelector("[aria-label='Search logs']").value = "noise";
        document.querySelector(".log-filters").requestSubmit();
        document.querySelector("a.brand").click();
        window.states = sockets.map((socket) => socket.readyState >= WebSocket.CLOSING);""")
    assert page.run("return states") == [True, True]


def test_search_reports_a_node_that_is_down(page: Browser, shared: LocalCluster) -> None:
    [node] = eventually(lambda: [task["node"] for task in shared.running("blog_app")], 30)
    open_stack(page)
    shared.kill(node)
    try:
        page.type("Search logs", f"timeout{ENTER}")
        page.sees(f"node {node}", within=".log-notices", within_s=60)
    finally:
        shared.start(node)
