"""Steps that several browser tests share."""

from __future__ import annotations

import http.client
import re
import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.browser.webdriver import WAIT_TIMEOUT_S, Browser
from tests.support.commands import Commands
from tests.support.local_cluster import ROOT, LocalCluster, eventually

TAB, ENTER, ESCAPE, UP = "\ue004", "\ue007", "\ue00c", "\ue013"


def create_user(cluster: LocalCluster, directory: Path, name: str, *options: str) -> Commands:
    """Create a user and return a CLI that is logged in as that user."""
    cluster.skep("user", "create", name, *options, "--file", str(directory / name))
    commands = Commands({**cluster.environ, "SKEP_CONFIG": str(directory / f"{name}.json")})
    commands.skep("context", "import", str(directory / name))
    return commands


def go_to(window: Browser, path: str) -> None:
    """Open a page without reloading the application."""
    window.run("dispatchEvent(new CustomEvent('goto', { detail: arguments[0] }))", path)


def list_missing_views(paths: Iterable[str]) -> set[str]:
    """Return the views of the application that none of these paths opens."""
    source = (ROOT / "skep/ui/static/app.js").read_text()
    table = source.split("const VIEWS = {")[1].split("};")[0]
    views = set(re.findall(r'^  "?(\w*)"?[,:]', table, re.MULTILINE))
    assert "service" in views
    return views - {path.split("/")[1] for path in paths}


def buttons(window: Browser) -> set[str]:
    """Return the labels of the buttons that change something."""
    # Exclude read-only buttons: revision comparison, chart ranges and log controls.
    script = """
        const others = "[aria-pressed], .output button, .copy";
        const found = document.querySelectorAll(`main button:not(${others})`);
        return [...found].map((button) => button.innerText)"""
    return set(window.run(script)) - {"Compare"}


def fill(window: Browser, **values: object) -> None:
    """Set the fields of the open form, by name."""
    window.sees("Review changes", within="dialog")
    script = """
        const input = document.querySelector(`dialog [name=${arguments[0]}]`);
        input[input.type === "checkbox" ? "checked" : "value"] = arguments[1];
        input.dispatchEvent(new Event("change", { bubbles: true }));"""
    for name, value in values.items():
        window.run(script, name, value)


def confirm(window: Browser, label: str, *effects: str) -> None:
    """Wait for a plan with these effects, and confirm it."""
    window.sees(*effects, within="dialog")
    window.click(label, "dialog button")


def submit(window: Browser, label: str, *effects: str) -> None:
    """Submit the open form, and confirm its plan, which must have these effects."""
    window.click("Review changes")
    confirm(window, label, *effects)


def download_recovery_key(window: Browser, directory: Path) -> str:
    """Download the key that the dialog shows, and return it."""
    window.download_to(directory)
    window.click("Download", "dialog button")
    file = directory / "skep-recovery-key.txt"
    return eventually(lambda: file.read_text() if file.exists() else "", WAIT_TIMEOUT_S)


def find_volume(cluster: LocalCluster, service: str, volume: str) -> Path:
    """Return the directory of the copy of a volume that a service's running task uses."""
    node = eventually(lambda: cluster.running(service), 180, f"a task of {service}")[0]["node"]
    return next(path for path in cluster.home.rglob(f"volumes/{volume}") if node in path.parts)


def request_route(address: str, port: int, host: str, path: str = "/") -> tuple[int, str]:
    """Send a request to a router. Return the status and the body, or 0 and the error."""
    connection = http.client.HTTPConnection(address, port, timeout=10)
    try:
        connection.request("GET", path, headers={"Host": host})
        response = connection.getresponse()
        return response.status, response.read().decode()
    except OSError as error:
        return 0, str(error)
    finally:
        connection.close()


@contextmanager
def background_traffic(address: str, port: int, host: str) -> Iterator[None]:
    """Send requests to a router continuously."""
    stop = threading.Event()

    def visit() -> None:
        while not stop.wait(0.05):
            request_route(address, port, host)

    thread = threading.Thread(target=visit)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()
