"""Setting up a new cluster in the browser: the checklist, hosts, notifications and users."""

from __future__ import annotations

import socket
import ssl
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.browser.conftest import running_ui
from tests.browser.steps import confirm, create_user, fill
from tests.browser.webdriver import Browser
from tests.support import pebble
from tests.support.commands import Commands
from tests.support.local_cluster import LocalCluster, eventually, local_cluster
from tests.support.receivers import http_receiver
from tests.support.traefik import install_traefik

HOST, HTTP_PORT, HTTPS_PORT = "shop.example.org", 8280, 8643
STACK = """
services:
  web:
    command: [sh, -c, "exec python3 -m http.server 8000 --bind $$SKEP_TASK_ADDRESS"]
    user: nobody
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """A new cluster with one worker and the stack "shop"."""
    directory = tmp_path_factory.mktemp("admin")
    with local_cluster(directory, "--managers=1", "--workers=1", stack=None) as new:
        (directory / "stack.yaml").write_text(STACK)
        new.skep("stack", "deploy", "-c", str(directory / "stack.yaml"), "shop")
        yield new


@pytest.fixture
def admin(window: Browser, cluster: LocalCluster) -> Iterator[Browser]:
    """The browser, opened on the overview as an admin."""
    with running_ui(cluster) as address:
        window.open(address)
        yield window
        window.open("about:blank")


def capture(window: Browser, path: Path) -> None:
    """Save screenshots for a phone and a desktop, and check that the page fits both."""
    for width, height in ((375, 800), (1440, 900)):
        window.resize(width, height, is_dark=width < 600)
        assert window.run("return document.documentElement.scrollWidth") <= width
        if not window.text("dialog"):
            eventually(lambda: "…" not in window.text("main h1 + *"), 30, "the page is redrawn")
        window.screenshot(path.with_name(f"{path.name}-{width}.png"))


def is_served(address: str) -> bool:
    """Return whether the host responds over HTTPS with a certificate from Pebble."""
    # Pebble has an unknown root after an outage.
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    try:
        with (
            socket.create_connection((address, HTTPS_PORT), 5) as plain,
            context.wrap_socket(plain, server_hostname=HOST) as secured,
        ):
            certificate = secured.getpeercert(binary_form=True) or b""
            secured.sendall(f"GET / HTTP/1.0\r\nHost: {HOST}\r\n\r\n".encode())
            return b"Pebble" in certificate and b" 200 " in secured.recv(4096)
    except OSError:
        return False


def test_checklist(admin: Browser, cluster: LocalCluster, tmp_path: Path) -> None:
    admin.click("Production checklist (6 of 11 passed)", "summary")
    admin.sees("with 1 available node", "skep backup policy")
    admin.click("Show join command")
    confirm(admin, "Show join command", "secret token")
    admin.sees(f"skep join {cluster.skep('join-token', 'worker', '-q').strip()}")
    admin.click("Close")
    capture(admin, tmp_path / "checklist")
    # A change of the color scheme redraws the page.
    admin.click("Production checklist (6 of 11 passed)", "summary")
    admin.click("Dismiss")
    assert "Production checklist" not in admin.text()
    admin.click("Nodes")
    admin.sees("If a node is lost", "shop_web", "until it returns", "where DNS points")
    capture(admin, tmp_path / "failover")


# Passing every check takes an external backup destination, so this edits the server's response.
PASS_ALL_CHECKS = """
const original = window.fetch;
window.fetch = async (address, ...rest) => {
  const response = await original(address, ...rest);
  if (!String(address).includes("ask/setup")) return response;
  const text = (await response.text()).replace(/"result": ?"[a-z]+"/g, '"result":"passed"');
  return new Response(text, response);
};
"""


def test_checklist_disappears_when_done(window: Browser, tmp_path: Path) -> None:
    flags = ("--managers=1", "--workers=2")
    with local_cluster(tmp_path, *flags, stack=None) as new, http_receiver() as http:
        new.skep("notify", "add", "--name", "ops", f"http://{http.address}/")
        with running_ui(new) as address:
            window.open(address)
            window.click("Production checklist (8 of 11 passed)", "summary")
            window.sees("Unknown: no channel has received")
            window.click("Test ops")
            confirm(window, "Send test", "test message")
            window.click("Close")
            window.sees("9 of 11 passed")
            window.run(PASS_ALL_CHECKS)
            eventually(lambda: "Production checklist" not in window.text(), 30, "it is hidden")
            window.open("about:blank")


def test_hosts(admin: Browser, cluster: LocalCluster, tmp_path: Path) -> None:
    address = str(cluster.workers()[0]["address"])
    with pebble.pebble(tmp_path, address, HTTP_PORT) as authority:
        admin.click("Hostnames")
        with authority.outage():
            admin.click("Enable ingress")
            fill(admin, certificates="other", directory=authority.directory)
            fill(admin, root=authority.own_root.read_text(), program=install_traefik())
            fill(admin, http_port=str(HTTP_PORT), https_port=str(HTTPS_PORT))
            capture(admin, tmp_path / "router")
            admin.click("Review changes")
            confirm(admin, "Enable ingress", "terms of service")
            admin.sees("Configure router")
            admin.click("Add hostname")
            fill(admin, host=HOST, port="8000")
            admin.click("Review changes")
            confirm(admin, "Add hostname", f"https://{HOST}", "next deploy")
            admin.sees("Retry certificates", within_s=120)
            capture(admin, tmp_path / "hosts")
        admin.click("Retry certificates")
        confirm(admin, "Retry certificates", "skep ingress retry")
        admin.click("Close")
        admin.sees("until 20", "Routed", within_s=90)
        eventually(lambda: is_served(address), 60, "the host is served")
        viewer = create_user(cluster, tmp_path, "vera", "--role", "viewer", "--stack", "blog")
        hosts_page = admin.run("return location.href")
        with running_ui(viewer) as viewer_address:
            admin.open(viewer_address)
            admin.click("Hostnames")
            admin.sees(HOST, "until 20")
            assert admin.run("return document.querySelectorAll('main button').length") == 0
        cluster.skep("user", "rm", "vera")
        admin.open(hosts_page)
        admin.click(f"Remove {HOST} from shop_web")
        confirm(admin, "Remove", "no longer reach")
        admin.sees("No service has a hostname")
        eventually(lambda: not is_served(address), 60, "the host is gone")


def test_notifications(admin: Browser, tmp_path: Path) -> None:
    with http_receiver() as http:
        admin.click("Notifications")
        admin.click("Add channel")
        fill(admin, url=f"http://{http.address}/hunter2", name="ops")
        admin.click("Review changes")
        confirm(admin, "Add channel", "skep notify add --name ops -")
        admin.click("Close")
        http.status = 500
        admin.click("Test ops")
        confirm(admin, "Send test", "test message")
        admin.sees("500", within="dialog")
        assert "hunter2" not in admin.run("return document.body.innerHTML")
        http.status = 200
        admin.click("Send test", "dialog button")
        admin.sees("ops: delivered")
        assert http.requests[-1] == "POST /hunter2"
        admin.click("Close")
        capture(admin, tmp_path / "notifications")
        admin.click("Remove ops")
        confirm(admin, "Remove", "no other channel")
        admin.sees("until you add a channel")


def save_credentials(admin: Browser, cluster: LocalCluster, path: Path) -> Commands:
    """Close the dialog with new credentials, and return a CLI that uses them."""
    admin.sees("skep context import anna.skep", "#login=", within="dialog")
    path.write_text(admin.text("dialog pre"))
    admin.run("document.querySelector('dialog [name=saved]').click()")
    admin.click("Close")
    commands = Commands({**cluster.environ, "SKEP_CONFIG": str(path.with_suffix(".json"))})
    commands.skep("context", "import", str(path))
    commands.skep("service", "ls")
    return commands


def test_users(admin: Browser, cluster: LocalCluster, tmp_path: Path) -> None:
    admin.click("Users")
    admin.click("Create user")
    fill(admin, name="anna", role="deployer", stacks="shop, blog-*")
    admin.click("Review changes")
    confirm(admin, "Create user", "--stack shop --stack 'blog-*'")
    admin.sees("#login=", within="dialog")
    capture(admin, tmp_path / "credentials")
    first = save_credentials(admin, cluster, tmp_path / "first.skep")
    admin.click("Change limits of anna")
    fill(admin, tasks="1", data_bytes="1G", ports_add="80")
    admin.click("Review changes")
    confirm(admin, "Change limits", "--tasks 1 --data 1G --ports-add 80")
    admin.sees("0/1 tasks", "80, 1024-65535")
    assert admin.text("main").count("Rotate credentials") == 1
    capture(admin, tmp_path / "users")
    assert "the limit is 1" in first.run("service", "scale", "shop_web=5").stderr
    admin.click("Rotate credentials of anna")
    confirm(admin, "Rotate credentials", "revoked")
    admin.sees("#login=", within="dialog")
    link, users_page = admin.text("dialog .command code"), admin.run("return location.href")
    second = save_credentials(admin, cluster, tmp_path / "second.skep")
    assert first.run("service", "ls").returncode != 0
    admin.open(link)
    admin.sees("anna, deployer", "shop_web")
    assert "Production checklist" not in admin.text()
    admin.click("Hostnames")
    admin.sees("Add hostname")
    assert not any(text in admin.text() for text in ("Enable ingress", "Configure router"))
    admin.open(users_page)
    admin.click("Remove anna")
    confirm(admin, "Remove", "lose access")
    eventually(lambda: second.run("service", "ls").returncode != 0, 30, "anna is rejected")
