"""A stack that follows a real repository, on the overview and on its own page."""

from __future__ import annotations

from pathlib import Path

from tests.browser.conftest import running_ui
from tests.browser.steps import go_to
from tests.browser.webdriver import Browser
from tests.support.git_server import git_server
from tests.support.local_cluster import local_cluster

STACK = "services: {web: {command: sleep %d, deploy: {update_config: {monitor: 0s}}}}"


def test_commit_error_and_pause(window: Browser, tmp_path: Path) -> None:
    with (
        git_server(tmp_path) as git,
        local_cluster(tmp_path, "--managers=1", "--workers=1", stack=None) as cluster,
        running_ui(cluster) as address,
    ):
        window.open(address)
        window.errors()
        follow = ("stack", "follow", "shop", f"{git.url}/shop", "--yes", "--privileged")
        for seconds in (900, 901):
            commit = git.commit({"compose.yaml": STACK % seconds})[:7]
            cluster.skep(*follow, "--ca-file", str(tmp_path / "git.pem"))
            window.sees(f"main at {commit}", "Following", within=".git")
        window.screenshot(tmp_path / "overview.png")
        window.click("shop", ".git a")
        window.click("Settings")
        window.sees("Last successful poll", " s ago", commit, within=".page .git")
        window.sees("stack:shop via Git")
        rejected = git.commit({"compose.yaml": "services: {web: {<b>: 1}}"})[:12]
        window.sees(f"commit {rejected} was rejected", "<b>", within=".git", within_s=90)
        window.screenshot(tmp_path / "rejected.png")
        window.click("Roll back")
        window.sees("this will pause deploys from Git", within="dialog")
        window.screenshot(tmp_path / "warning.png")
        window.click("Roll back", "dialog button")
        window.sees("paused after a manual rollback", "skep stack follow shop", within=".git")
        go_to(window, "/stacks")
        window.sees("main at ", "Paused", within="main table")
        window.screenshot(tmp_path / "stacks.png")
        assert window.errors() == []
        window.open("about:blank")
