"""A minimal WebDriver client (https://www.w3.org/TR/webdriver2/).

The tests need only about ten commands, each a simple HTTP request. Selenium would add six
dependencies.
"""

from __future__ import annotations

import base64
import contextlib
import http.client
import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.support.local_cluster import eventually
from tests.support.ports import find_free_port

WAIT_TIMEOUT_S = 30.0
# Timeout for a single command, generous enough for a heavily loaded machine.
COMMAND_TIMEOUT_S = 300
_ELEMENT = "element-6066-11e4-a52e-4f735466cecf"
_FLAGS = (
    "--headless=new",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--hide-scrollbars",
)
# Finds the first visible, enabled element with the given text or accessible name.
_FIND = """
const [selector, text] = arguments;
return [...document.querySelectorAll(selector)].find((item) => item.checkVisibility()
  && !item.disabled && (item.innerText.trim() === text || item.ariaLabel === text));
"""


class Browser:
    """A browser window. Lookups wait for their element to appear."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._session = ""
        flags = list(_FLAGS)
        if os.geteuid() == 0:
            flags.append("--no-sandbox")
        options = {"args": flags, "binary": shutil.which("chromium")}
        capabilities = {
            "browserName": "chrome",
            "timeouts": {"script": COMMAND_TIMEOUT_S * 1000, "pageLoad": COMMAND_TIMEOUT_S * 1000},
            "goog:chromeOptions": options,
            "goog:loggingPrefs": {"browser": "ALL"},
        }
        response = self._call("POST", "/session", {"capabilities": {"alwaysMatch": capabilities}})
        self._session = f"/session/{response['sessionId']}"

    def _call(self, method: str, path: str, payload: object = None) -> Any:
        connection = http.client.HTTPConnection("127.0.0.1", self._port, timeout=COMMAND_TIMEOUT_S)
        try:
            body = json.dumps(payload or {}) if method == "POST" else None
            connection.request(method, self._session + path, body)
            value = json.loads(connection.getresponse().read())["value"]
        finally:
            connection.close()
        if isinstance(value, dict) and "error" in value:
            raise AssertionError(f"{path}: {value['error']}: {value['message'].splitlines()[0]}")
        return value

    def close(self) -> None:
        """Quit the browser."""
        self._call("DELETE", "")

    def open(self, address: str) -> None:
        """Navigate to a URL."""
        self._call("POST", "/url", {"url": address})

    def back(self) -> None:
        """Navigate to the previous page."""
        self._call("POST", "/back")

    def resize(
        self, width: int, height: int, *, is_dark: bool = False, reduced_motion: bool = False
    ) -> None:
        """Set the viewport size and the color scheme and reduced motion preferences."""
        size = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 600}
        self._chrome("Emulation.setDeviceMetricsOverride", size)
        scheme = {"name": "prefers-color-scheme", "value": "dark" if is_dark else "light"}
        motion = {"name": "prefers-reduced-motion", "value": "reduce" if reduced_motion else ""}
        self._chrome("Emulation.setEmulatedMedia", {"features": [scheme, motion]})

    def _chrome(self, command: str, parameters: dict[str, Any]) -> None:
        self._call("POST", "/goog/cdp/execute", {"cmd": command, "params": parameters})

    def download_to(self, directory: Path) -> None:
        """Save downloads in a directory."""
        behavior = {"behavior": "allow", "downloadPath": str(directory)}
        self._chrome("Page.setDownloadBehavior", behavior)

    def block(self, *addresses: str) -> None:
        """Block requests that match these URL patterns, replacing any earlier patterns."""
        self._chrome("Network.enable", {})
        self._chrome("Network.setBlockedURLs", {"urls": addresses})

    def run(self, script: str, *arguments: object) -> Any:
        """Run a JavaScript function body in the page and return its result."""
        return self._call("POST", "/execute/sync", {"script": script, "args": arguments})

    def text(self, selector: str = "body") -> str:
        """Return the visible text of the first matching element, or "" if there is none."""
        text = self.run("return document.querySelector(arguments[0])?.innerText", selector)
        return text or ""

    def sees(self, *texts: str, within: str = "body", within_s: float = WAIT_TIMEOUT_S) -> None:
        """Wait until all of these texts are visible."""
        try:
            eventually(lambda: all(t in self.text(within) for t in texts), within_s)
        except AssertionError:
            raise AssertionError(f"{texts} not in:\n{self.text(within)}") from None

    def find(self, selector: str, text: str) -> str:
        """Wait for an element with this text or label and return its ID."""
        element = eventually(lambda: self.run(_FIND, selector, text), WAIT_TIMEOUT_S, f"{text!r}")
        return str(element[_ELEMENT])

    def click(self, text: str, selector: str = "button, a") -> None:
        """Click the element with this text or label."""

        def is_clicked() -> bool:
            element = self.find(selector, text)
            # The element may be re-rendered between the calls.
            with contextlib.suppress(AssertionError):
                self._call("POST", f"/element/{element}/click")
                return True
            # The driver does not scroll to an element that the sticky bar covers.
            with contextlib.suppress(AssertionError):
                self.run("arguments[0].scrollIntoView({block: 'center'})", {_ELEMENT: element})
            return False

        eventually(is_clicked, WAIT_TIMEOUT_S, f"a click on {text!r}")

    def type(self, label: str, text: str) -> None:
        """Replace the text of a field."""
        element = self.find("input, textarea", label)
        self._call("POST", f"/element/{element}/clear")
        self._call("POST", f"/element/{element}/value", {"text": text})

    def keys(self, text: str) -> None:
        """Send keys to the focused element."""
        actions = [{"type": kind, "value": key} for key in text for kind in ("keyDown", "keyUp")]
        keyboard = {"type": "key", "id": "keyboard", "actions": actions}
        self._call("POST", "/actions", {"actions": [keyboard]})

    def screenshot(self, path: Path) -> None:
        """Save a screenshot as a PNG file."""
        path.write_bytes(base64.b64decode(self._call("GET", "/screenshot")))

    def errors(self) -> list[str]:
        """Return the console errors logged since the last call, such as blocked scripts."""
        entries = self._call("POST", "/se/log", {"type": "browser"})
        return [entry["message"] for entry in entries if entry["level"] == "SEVERE"]


@contextlib.contextmanager
def browser() -> Iterator[Browser]:
    """Run a headless Chromium for the duration of the block."""
    port = find_free_port()
    with subprocess.Popen(["chromedriver", f"--port={port}"], stdout=subprocess.DEVNULL) as driver:
        try:
            instance = eventually(lambda: _try_connect(port), WAIT_TIMEOUT_S, "chromedriver")
            assert instance is not None
            try:
                yield instance
            finally:
                instance.close()
        finally:
            driver.terminate()


def _try_connect(port: int) -> Browser | None:
    with contextlib.suppress(ConnectionError):
        return Browser(port)
    return None
