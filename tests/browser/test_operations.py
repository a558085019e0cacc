"""The pages for operations, backups and notifications, with real moves, backups and failures."""

from __future__ import annotations

from pathlib import Path

from tests.browser.conftest import running_ui
from tests.browser.steps import create_user, go_to
from tests.browser.webdriver import Browser
from tests.support.local_cluster import local_cluster
from tests.support.moves import StatefulService
from tests.support.receivers import http_receiver

STACK = """
services:
  db:
    command: sleep 900
    volumes: ["data:/data"]
    x-backup: {schedule: "0 3 1 1 *", %s}
volumes: {data: {}}
"""


def test_backups_and_notifications(window: Browser, tmp_path: Path) -> None:
    flags = ("--managers=1", "--workers=2")
    with local_cluster(tmp_path, *flags, stack=None) as cluster, http_receiver() as http:
        cluster.skep("notify", "add", "--name", "ops", f"http://{http.address}/canary")
        cluster.skep("notify", "add", "--name", "broken", "http://127.0.0.1:1/canary")
        for stack, options in (("shop", ""), ("bank", "dump: exit 1, restore: cat")):
            (tmp_path / "stack.yaml").write_text(STACK % options)
            cluster.skep("stack", "deploy", "-c", str(tmp_path / "stack.yaml"), stack)
        cluster.run("backup", "run", within_s=240)
        with running_ui(cluster) as address:
            window.open(address)
            window.errors()
            window.click("Backups")
            window.sees("shop_data", "possibly inconsistent", " ago", "bank_data", "failed")
            window.screenshot(tmp_path / "backups.png")
            window.click("Notifications")
            window.sees("Backup of bank_data", "Failing: connection refused", within_s=90)
            window.screenshot(tmp_path / "notifications.png")
            window.click("Show message")
            window.sees("Last good backup: none", within="dialog")
            assert "canary" not in window.text()
            assert window.errors() == []
        anna = create_user(cluster, tmp_path, "anna", "--role", "deployer", "--stack", "shop")
        with running_ui(anna) as address:
            window.open(address)
            window.click("Backups")
            window.sees("shop_data")
            assert "bank" not in window.text("main")
            assert "Notifications" not in window.text("#bar")
            go_to(window, "/notifications")
            window.sees("restricted to admins")
            window.open("about:blank")


def test_a_move_is_listed_and_canceled(window: Browser, tmp_path: Path) -> None:
    with local_cluster(tmp_path, "--managers=1", "--workers=2", stack=None) as cluster:
        db = StatefulService(cluster, "db")
        anna = create_user(cluster, tmp_path, "anna", "--role", "deployer", "--stack", "shop")
        with db.delay_exit():
            cluster.skep("volume", "move", db.volume, db.target, "--detach")
            with running_ui(anna) as address:
                window.open(address)
                window.click("Operations")
                window.sees("No operations are in progress")
                window.open("about:blank")
            with running_ui(cluster) as address:
                window.open(address)
                window.errors()
                window.click("Operations")
                window.sees(f"move of {db.volume} to {db.target}", "waiting for db.1 to exit")
                window.screenshot(tmp_path / "operations.png")
                window.click("Cancel")
                window.sees("skep operation cancel", within="dialog")
                window.click(f"Cancel the move of {db.volume} to {db.target}", "dialog button")
                window.sees("No operations are in progress", "canceled by")
                assert window.errors() == []
                window.open("about:blank")
        assert db.events() == ["start", "stop", "start"]
        assert db.node() == db.source
