"""Sets up, takes and restores backups with real restic, and checks the files on disk."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.browser.conftest import running_ui
from tests.browser.steps import (
    buttons,
    create_user,
    download_recovery_key,
    fill,
    find_volume,
    submit,
)
from tests.browser.webdriver import Browser
from tests.support.local_cluster import LocalCluster, eventually, local_cluster
from tests.support.s3 import S3Server, s3_server

WITHIN_S = 180.0
STACK = """
services:
  db:
    command: sleep 9000
    volumes: ["data:/data"]
volumes: {data: {}}
"""


class Shop:
    """A stack with one volume, and a browser that operates it as an admin."""

    def __init__(self, cluster: LocalCluster, window: Browser, directory: Path) -> None:
        self.cluster, self.window, self.directory = cluster, window, directory

    def node(self) -> str:
        return str(eventually(lambda: self.cluster.running("shop_db"), WITHIN_S)[0]["node"])

    def orders(self) -> Path:
        """Return the file in the copy of the volume that the running task uses."""
        return find_volume(self.cluster, "shop_db", "shop_data") / "orders"

    def wait_for(self, *texts: str) -> None:
        """Wait until the page shows these texts and no operation is in progress."""
        self.window.sees(*texts, within="main", within_s=WITHIN_S)
        eventually(lambda: "Cancel" not in buttons(self.window), WITHIN_S)

    def screenshot(self, name: str) -> None:
        for width, height, suffix in ((375, 1800, "-phone"), (1440, 1100, "")):
            self.window.resize(width, height, is_dark=bool(suffix))
            # A new theme renders the page again.
            self.window.run("return new Promise((done) => requestAnimationFrame(() => done()))")
            eventually(lambda: self.window.text("main table"), WITHIN_S)
            self.window.screenshot(self.directory / f"{name}{suffix}.png")
            assert self.window.run("return document.documentElement.scrollWidth") <= width


@pytest.fixture
def shop(window: Browser, tmp_path: Path) -> Iterator[Shop]:
    with local_cluster(tmp_path / "skep", "--managers=1", "--workers=2", stack=None) as cluster:
        (tmp_path / "stack.yaml").write_text(STACK)
        cluster.skep("stack", "deploy", "-c", str(tmp_path / "stack.yaml"), "shop")
        window.resize(1440, 1100)
        window.open("about:blank")
        window.open(cluster.skep("ui", "--link").strip())
        window.errors()
        yield Shop(cluster, window, tmp_path)
        window.open("about:blank")


def test_from_the_setup_to_the_recovery_of_a_lost_volume(shop: Shop) -> None:
    shop.orders().write_text("backed up")
    with s3_server(shop.directory / "s3") as s3:
        add_destination(shop, s3)
        key = set_policy_and_save_key(shop)
        backup = back_up(shop, s3, key)
        verify(shop, backup)
        restore_and_undo(shop, backup)
        move(shop)
        recover(shop)
        check_other_users(shop)


def add_destination(shop: Shop, s3: S3Server) -> None:
    window = shop.window
    window.click("Backups")
    window.sees("Setup is not complete")
    shop.screenshot("empty")
    window.click("Add a destination")
    window.type("URL", s3.url("skep"))
    window.type("Access key ID", s3.manager.access_key)
    window.type("Secret access key", "wrong-secret")
    shop.screenshot("destination")
    submit(shop.window, "Add a destination", "skep backup destination set offsite", "full access")
    eventually(lambda: window.text("dialog .problem"), WITHIN_S)
    assert "wrong-secret" not in window.text()
    assert len(shop.cluster.sdk.backup_destinations.list()) == 1
    window.errors()
    window.click("Back")
    window.type("Secret access key", s3.manager.secret_key)
    submit(shop.window, "Add a destination", "--shared-credentials")
    window.sees("passed the test", within="dialog")
    window.click("Close")


def set_policy_and_save_key(shop: Shop) -> str:
    window, policy = shop.window, shop.cluster.sdk.backup_policy
    window.sees("added", within="main")
    window.click("Set the policy")
    window.type("Schedule", "0 3 1 1 *")
    submit(shop.window, "Set the policy", "skep backup policy --destination offsite")
    window.click("Later")
    window.sees("Setup is not complete", "not confirmed")
    window.click("Save the recovery key")
    window.click("Save the recovery key", "dialog .main")
    window.click("I have stored the key outside the cluster", "label")
    window.click("Confirm")
    window.sees("Download or copy it first")
    assert not policy.get().is_key_saved
    shop.screenshot("key")
    key = download_recovery_key(window, shop.directory)
    window.click("Confirm")
    window.sees("Show the recovery key")
    assert "Setup is not complete" not in window.text()
    assert policy.get().is_key_saved
    return key


def back_up(shop: Shop, s3: S3Server, key: str) -> str:
    shop.window.click("Back up shop_data")
    shop.window.sees("skep backup run shop_data", within="dialog")
    shop.window.click("Back up", "dialog .main")
    shop.wait_for("possibly inconsistent)")
    row = next(line for line in shop.window.text("main table").split("\n") if "shop_data" in line)
    assert "possibly inconsistent" in row
    shop.screenshot("backups")
    # The downloaded key opens the cluster's backup without Skep.
    environ = {**os.environ, **s3.manager.environ, "RESTIC_PASSWORD": key}
    restic = ("restic", "--no-cache", "--no-lock", "-r", s3.url("skep/cluster"), "snapshots")
    subprocess.run(restic, env=environ, check=True, capture_output=True)
    return f"backup {shop.cluster.sdk.backups.list('shop_data').backups[0].id[:12]} of shop_data"


def verify(shop: Shop, backup: str) -> None:
    for check, result in (("echo no $((6*7)); false", "no 42"), ("true", "passed the check")):
        shop.window.click(f"Verify {backup}")
        shop.window.type("Shell command that checks the data", check)
        submit(shop.window, "Verify", "skep backup verify shop_data")
        shop.wait_for(result)
        assert "failed" in shop.window.text("main")


def restore_and_undo(shop: Shop, backup: str) -> None:
    shop.orders().write_text("written later")
    shop.window.click(f"Restore {backup}")
    submit(shop.window, "Restore", "possibly inconsistent", "Replace all data", "restart shop_db")
    shop.wait_for("restored shop_data from backup")
    assert shop.orders().read_text() == "backed up"
    shop.screenshot("restored")
    shop.window.click("Undo")
    submit(shop.window, "Undo", "the copy retained at", "--retained")
    shop.wait_for("restored shop_data from the copy retained")
    assert shop.orders().read_text() == "written later"


def move(shop: Shop) -> None:
    source = shop.node()
    target = next(row["name"] for row in shop.cluster.workers() if row["name"] != source)
    shop.window.click("Volumes")
    shop.window.sees("shop_db", "KiB", source, "possibly inconsistent", within="main")
    shop.screenshot("volumes")
    shop.window.click("Move shop_data")
    fill(shop.window, node=target)
    submit(shop.window, "Move", f"skep volume move shop_data {target}", "shop_db")
    shop.wait_for(f"old copy on {source}")
    assert (shop.node(), shop.orders().read_text()) == (target, "written later")
    shop.window.click(f"Delete the retained copy {source}")
    shop.window.click("Delete", "dialog .main")
    old = Path(str(shop.orders()).replace(f"/{target}/", f"/{source}/"))
    eventually(lambda: not old.exists(), WITHIN_S)


def recover(shop: Shop) -> None:
    lost = shop.node()
    shop.cluster.kill(lost)
    shop.window.click("Volumes")
    shop.window.sees(f"node {lost} is down", within_s=WITHIN_S)
    shop.window.click("Recover")
    shop.window.sees("all changes since then", "start without the data")
    shop.screenshot("lost")
    shop.window.click("Recover shop_db from a backup")
    submit(shop.window, "Recover", "skep volume recover shop_db --backup", "possibly inconsistent")
    eventually(lambda: shop.node() != lost, WITHIN_S)
    assert shop.orders().read_text() == "backed up"
    assert shop.window.errors() == []


def check_other_users(shop: Shop) -> None:
    """The stack is read-only for its deployers, because its service runs as root on the host."""
    for name, role, denial in (("anna", "deployer", "read-only"), ("vera", "viewer", "viewer")):
        user = create_user(shop.cluster, shop.directory, name, "--role", role, "--stack", "shop")
        assert denial in user.run("backup", "restore", "shop_data", "--yes").stderr
        with running_ui(user) as address:
            shop.window.open(address)
            shop.window.click("Backups")
            shop.window.sees("shop_data", "files,", within="main")
            assert buttons(shop.window) - {"Cancel"} == set()
            shop.window.click("shop_data")
            shop.window.sees("Retained copies", "in the last backup")
            assert buttons(shop.window) == set()
            shop.window.open("about:blank")
