"""A day's work in the browser, without changes by the CLI or the SDK, and who may not do it."""

from __future__ import annotations

import json
import os
import re
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

from skep.domain.rows.users import UserRole
from skep.ui.changes import CHANGES, READS
from tests.browser.bank import Bank, bank
from tests.browser.conftest import running_ui
from tests.browser.steps import (
    ENTER,
    background_traffic,
    buttons,
    confirm,
    create_user,
    download_recovery_key,
    fill,
    find_volume,
    go_to,
    list_missing_views,
    request_route,
    submit,
)
from tests.browser.visitor import Visitor
from tests.browser.webdriver import Browser
from tests.support.local_cluster import LocalCluster, contents, eventually, local_cluster
from tests.support.receivers import Receiver, http_receiver
from tests.support.s3 import S3Server, s3_server
from tests.support.traefik import install_traefik

HOST, HTTP_PORT, HTTPS_PORT = "shop.example.org", 8480, 8843
WITHIN_S = 120.0
PAGES = (
    *("/", "/wall", "/nodes", "/stacks", "/deploy", "/hosts", "/networks", "/files", "/volumes"),
    *("/images", "/backups", "/operations", "/notifications", "/users", "/logs"),
)
# A deployer may start a stack with an allowed name.
DEPLOYER_CONTROLS = {
    "/": {"Deploy a stack file", "Follow a repository"},
    "/stacks": {"Deploy a stack file", "Follow a repository"},
    "/deploy": {"Stack file"},
}
# The errors of the changes that nobody can make in a local cluster without a container engine.
IMPOSSIBLE = {"role": "local cluster", "update-image": "no longer an update"}
ERROR = "ERROR: payment for /orders/4711 was declined"
SERVER = """
import http.server, os, sys
class Shop(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path != "/":
            print("ERROR: payment for", self.path, "was declined", file=sys.stderr)
        self.send_response(200 if self.path == "/" else 500)
        self.end_headers()
        self.wfile.write(os.environ["RELEASE"].encode())
    def log_message(self, *arguments):
        pass
http.server.ThreadingHTTPServer((os.environ["SKEP_TASK_ADDRESS"], 8000), Shop).serve_forever()
"""


@pytest.fixture(scope="module")
def s3(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    with s3_server(tmp_path_factory.mktemp("s3")) as server:
        yield server


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, s3: S3Server) -> Iterator[LocalCluster]:
    """A new cluster. Its backup destination outlives it."""
    flags = ("--managers=1", "--workers=3")
    with local_cluster(tmp_path_factory.mktemp("day"), *flags, stack=None) as new:
        yield new


def test_a_whole_day(window: Browser, cluster: LocalCluster, s3: S3Server, tmp_path: Path) -> None:
    window.resize(1440, 1100)
    window.open("about:blank")
    window.open(cluster.skep("ui", "--link").strip())
    window.sees("Production checklist")
    window.errors()
    day = Day(window, cluster)
    with http_receiver() as receiver:
        day.deploy()
        day.add_host_name()
        day.set_up_backups(s3, tmp_path)
        day.add_webhook(receiver)
        task_id, revision = day.fail_an_order()
        day.release_canary()
        day.outlive(task_id)
        day.find_error(revision)
        day.restore_and_undo()
    assert window.errors() == []
    window.open("about:blank")


def paste_stack_file(window: Browser, file: object) -> None:
    window.click("Stack file", "textarea")
    script = "document.activeElement.select(); document.execCommand('insertText', 0, arguments[0])"
    window.run(script, json.dumps(file))


class Day:
    """An admin's steps. Each checks its effect outside Skep."""

    def __init__(self, window: Browser, cluster: LocalCluster) -> None:
        self.window, self.cluster = window, cluster
        self.router = (str(cluster.workers()[0]["address"]), HTTP_PORT, HOST)

    def orders(self) -> Path:
        return find_volume(self.cluster, "shop_db", "shop_data") / "orders"

    def wait_for_releases(self, *names: str) -> None:
        """Wait until exactly these releases respond to a series of requests."""
        expected = {(200, name) for name in names}
        eventually(
            lambda: {request_route(*self.router) for _ in range(20)} == expected,
            WITHIN_S,
            f"responses from {names}",
        )

    def open_stack(self) -> None:
        self.window.click("Stacks")
        self.window.click("shop")

    def deploy_file(self, release: str, plan: str, *, is_canary: bool = False) -> None:
        update: dict[str, object] = {"monitor": "0s"}
        web = {
            "command": ["python3", "-c", SERVER],
            "environment": {"RELEASE": release},
            "deploy": {"update_config": update},
        }
        if is_canary:
            update |= {"x-strategy": "canary", "x-canary": {"share": "50%"}}
            web["x-http"] = {"host": HOST, "port": 8000}
        db = {"command": "sleep 9000", "volumes": ["data:/data"]}
        file = {"name": "shop", "services": {"web": web, "db": db}, "volumes": {"data": {}}}
        paste_stack_file(self.window, file)
        self.window.sees(plan, within=".deploy", within_s=WITHIN_S)
        self.window.click("Deploy shop")
        self.window.sees("Releases", within=".tabs", within_s=WITHIN_S)

    def deploy(self) -> None:
        self.window.click("Stacks")
        self.window.click("Deploy a stack file")
        self.deploy_file("one", "shop_web will be created")
        self.window.sees("Healthy", within="main", within_s=WITHIN_S)
        self.orders().write_text("morning")

    def add_host_name(self) -> None:
        window = self.window
        window.click("Hostnames")
        window.click("Enable ingress")
        fill(window, engine="process", program=install_traefik())
        fill(window, http_port=HTTP_PORT, https_port=HTTPS_PORT)
        submit(window, "Enable ingress", f"ports {HTTP_PORT} and {HTTPS_PORT}")
        eventually(lambda: request_route(*self.router)[0] == 404, WITHIN_S, "the router")
        window.click("Add hostname")
        fill(window, ref="shop_web", host=HOST, port=8000)
        submit(window, "Add hostname", f"http://{HOST}", "next deploy of stack shop will undo")
        window.sees(HOST, "Routed", within="main", within_s=WITHIN_S)
        self.wait_for_releases("one")

    def set_up_backups(self, s3: S3Server, directory: Path) -> None:
        window, keys = self.window, s3.manager
        window.click("Backups")
        window.click("Add a destination")
        fill(window, url=s3.url("skep"), key_id=keys.access_key, secret=keys.secret_key)
        submit(window, "Add a destination", "skep backup destination set offsite")
        window.sees("passed the test", within="dialog", within_s=WITHIN_S)
        window.click("Close")
        window.sees("added", within="main")
        window.click("Set the policy")
        fill(window, schedule="0 3 1 1 *")
        submit(window, "Set the policy", "--destination offsite")
        key = download_recovery_key(window, directory)
        window.click("I have stored the key outside the cluster", "label")
        window.click("Confirm")
        window.sees("Show the recovery key", "shop_data", within="main")
        window.click("Back up everything")
        confirm(window, "Back up everything", "skep backup run")
        window.sees("possibly inconsistent)", within="main", within_s=WITHIN_S)
        environ = {**os.environ, **keys.environ, "RESTIC_PASSWORD": key}
        restic = ("restic", "--no-cache", "--no-lock", "-r", s3.url("skep/cluster"), "list")

        def list_snapshots() -> bytes:
            command = (*restic, "snapshots")
            return subprocess.run(command, env=environ, check=False, capture_output=True).stdout

        eventually(list_snapshots, WITHIN_S, "a backup that the saved key opens")

    def add_webhook(self, receiver: Receiver) -> None:
        window = self.window
        window.click("Notifications")
        window.click("Add channel")
        fill(window, url=f"http://{receiver.address}/hook", name="ops")
        submit(window, "Add channel", "skep notify add --name ops -")
        window.click("Close")
        window.click("Test ops")
        confirm(window, "Send test", "test message")
        window.sees("ops: delivered", within="dialog")
        window.click("Close")
        assert "POST /hook" in receiver.requests
        assert any("test" in title.lower() for title in receiver.titles), receiver.titles

    def fail_an_order(self) -> tuple[str, int]:
        """Make the current release log an error. Return its task's ID and its revision."""
        assert request_route(*self.router, "/orders/4711") == (500, "one")
        (task,) = self.cluster.running("shop_web")
        eventually(self.has_plain_log, WITHIN_S, "the error in the engine's log")
        return task["id"], self.cluster.sdk.services.get("shop_web").service.revision

    def has_plain_log(self) -> bool:
        """Return whether the error is in an uncompressed file on any node."""
        return any(ERROR.encode() in data for data in contents(self.cluster.home).values())

    def release_canary(self) -> None:
        window = self.window
        self.open_stack()
        window.click("Edit")
        eventually(lambda: window.run("return document.querySelector('textarea')?.value"), 30)
        self.deploy_file("two", "shop_web will be updated", is_canary=True)
        self.wait_for_releases("one", "two")
        window.click("shop_web")
        with background_traffic(*self.router):
            window.sees("(new)", "(stable)", "50%", " ms", within=".canary", within_s=WITHIN_S)
        window.click("Promote", ".rollout button")
        confirm(window, "Promote", "will get all traffic")
        self.wait_for_releases("two")
        eventually(lambda: not window.text(".canary"), WITHIN_S, "the end of the release")

    def outlive(self, task_id: str) -> None:
        """Restart the new release's task until the task history has dropped an earlier task."""

        def list_running() -> set[str]:
            return {task["id"] for task in self.cluster.running("shop_web")}

        def is_listed() -> bool:
            return any(task["id"] == task_id for task in self.cluster.tasks("shop_web"))

        def restart() -> None:
            (task,) = self.cluster.running("shop_web")
            self.window.click("Restart", f"tr:has([href='/terminal/{task['id']}']) button")
            confirm(self.window, "Restart", "will be stopped")
            eventually(lambda: len(now := list_running()) == 1 and task["id"] not in now, WITHIN_S)

        for _ in range(self.cluster.sdk.info().cluster.task_history_limit + 1):
            if is_listed():
                restart()
        eventually(lambda: not is_listed(), WITHIN_S, "the removal of the task")
        eventually(lambda: not self.has_plain_log(), WITHIN_S, "the removal of the engine's log")

    def find_error(self, revision: int) -> None:
        window = self.window
        window.click(f"Logs of revision {revision}")
        window.sees(ERROR, within=".lines")
        self.open_stack()
        window.click("Logs", ".tabs a")
        window.type("Search logs", f"error.*declined{ENTER}")
        window.sees("Found 1 line.", ERROR, f"rev {revision}", within=".output")
        assert not window.text(".log-notices")

    def restore_and_undo(self) -> None:
        window = self.window

        def wait_for(result: str) -> None:
            window.sees(result, within="main", within_s=WITHIN_S)
            eventually(lambda: "Cancel" not in buttons(window), WITHIN_S, "the end of the restore")

        self.orders().write_text("evening")
        window.click("Volumes")
        window.click("shop_data")
        window.click("Restore")
        submit(window, "Restore", "Replace all data", "restart shop_db")
        wait_for("restored shop_data from backup")
        assert self.orders().read_text() == "morning"
        window.click("Undo")
        submit(window, "Undo", "the copy retained at")
        wait_for("restored shop_data from the copy retained")
        assert self.orders().read_text() == "evening"
        self.wait_for_releases("two")


@pytest.fixture
def state(cluster: LocalCluster, s3: S3Server, tmp_path: Path) -> Iterator[Bank]:
    with bank(cluster, s3, tmp_path) as created:
        yield created


def test_users_get_only_what_they_may_use(
    window: Browser, cluster: LocalCluster, state: Bank, tmp_path: Path
) -> None:
    window.resize(1440, 1100)
    vera = create_user(cluster, tmp_path, "vera", "--role=viewer")
    anna = create_user(cluster, tmp_path, "anna", "--role=deployer", "--stack=blog")
    assert state.changes.keys() == CHANGES.keys()
    assert not list_missing_views((*PAGES, *state.pages))
    problems = check_admin(Visitor(window, cluster.skep("ui", "--link").strip()), state)
    for name, user, allowed in (("vera", vera, {}), ("anna", anna, DEPLOYER_CONTROLS)):
        visitor = Visitor(window, user.skep("ui", "--link").strip())
        found = [*check_pages(visitor, state, allowed), *check_refusals(visitor, state)]
        with running_ui(user) as link:
            found += (f"skep ui: {text}" for text in check_refusals(Visitor(window, link), state))
        problems += (f"{name}: {text}" for text in found)
    assert not problems, "\n".join(problems)
    check_own_stack(Visitor(window, anna.skep("ui", "--link").strip()), state)
    window.open("about:blank")
    # The browser logs the refused requests.
    window.errors()


def check_admin(admin: Visitor, state: Bank) -> list[str]:
    """Check that there are controls to hide, and that the parameters of all changes are valid."""
    expected = {
        "/": "Enable HTTPS|Enable ingress",
        "/service/learner": "Label a node gpu=1",
        "/service/bank_web": "Terminal",
        "/service/next": "Promote",
        "/deploy/bank": "Stack file",
        f"/terminal/{state.task_id}": "Run",
        "/volume/bank_data": "Move bank_data",
    }
    problems = [
        f"admin: {path} has no {pattern}"
        for path, pattern in expected.items()
        if not any(re.fullmatch(pattern, label) for label in admin.list_controls(path))
    ]
    for name, params in state.changes.items():
        status, body = admin.plan(name, params)
        if status != 200 and not (name in IMPOSSIBLE and IMPOSSIBLE[name] in body["problem"]):
            problems.append(f"admin: {name}: {status} {body}")
    return problems


def check_pages(user: Visitor, state: Bank, allowed: Mapping[str, set[str]]) -> Iterator[str]:
    """Report each page that does not have exactly the allowed controls."""
    for path in (*PAGES, *state.pages):
        # Everyone may check for newer images.
        controls = user.list_controls(path) - {"Check now"}
        if path == "/deploy" and allowed:
            controls &= allowed[path]
        if controls != allowed.get(path, set()):
            yield f"{path} has the controls {sorted(controls)}"
    for name in READS:
        user.read(name, ref="bank_web")
    user.read("file", ref="bank_key", is_secret=1)
    assert "bank_web" in user.stream("/live", 2)
    if allowed and "cannot access" not in (reply := user.stream("/output?service=bank_web")):
        yield f"logs: {reply}"


def check_refusals(user: Visitor, state: Bank) -> Iterator[str]:
    """Report each change that is not refused for lack of permission, and each leaked secret."""
    open_to_all = {name for name, change in CHANGES.items() if change.role is UserRole.VIEWER}
    assert open_to_all == {"check-images"}
    for name in sorted(CHANGES.keys() - open_to_all):
        status, body = user.apply(name, state.changes[name])
        if status != 403:
            yield f"{name}: {status} {body}"
    reply = user.stream(f"/exec?ref={state.task_id}&command=env")
    if not re.search("viewer|cannot access|^$", reply):
        yield f"terminal: {reply}"
    yield from (f"leak: {text}" for text in user.find_leaks(state.secrets))


def check_own_stack(anna: Visitor, state: Bank) -> None:
    """Check that a deployer has the controls of her own stack."""
    window = anna.window
    web = {"command": "sleep 9000", "user": "nobody", "volumes": ["data:/data"]}
    file = {"name": "blog", "services": {"web": web}, "volumes": {"data": {}}}
    go_to(window, "/deploy")
    paste_stack_file(window, file)
    window.sees("blog_web will be created", within=".deploy", within_s=WITHIN_S)
    window.click("Deploy blog")
    window.sees("Healthy", within="main", within_s=WITHIN_S)
    expected = {
        "/stack/blog": {"Edit", "Stop stack blog"},
        "/stack/blog/settings": {"Remove stack blog"},
        "/stack/blog/data": {"Back up blog_data"},
        "/deploy/blog": {"Stack file"},
        "/service/blog_web": {"Scale: blog_web", "Edit: blog_web", "Terminal"},
        "/hosts": {"Add hostname"},
        "/volumes": {"Back up blog_data"},
        "/backups": {"Back up everything"},
    }
    for path, labels in expected.items():
        controls = anna.list_controls(path)
        assert labels <= controls, path
        assert not any("bank" in label or "shop" in label for label in controls), path
    go_to(window, "/service/blog_web")
    window.click("Terminal")
    window.sees("$", within=".xterm-rows")
    window.keys(f"id -un{ENTER}")
    window.sees("nobody", within=".xterm-rows")
    assert not anna.find_leaks(state.secrets)
