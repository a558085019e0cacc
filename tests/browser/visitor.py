"""A user who opens pages and sends requests, with a record of all that the server sends back."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any
from urllib.parse import urlencode

from tests.browser.steps import go_to
from tests.browser.webdriver import Browser
from tests.support.local_cluster import eventually

_RECORD = """
const original = fetch;
Object.assign(window, { received: [], pending: 0 });
window.fetch = async (...request) => {
  pending += 1;
  try {
    const response = await original(...request);
    received.push(`${request[0]}: ${await response.clone().text()}`);
    return response;
  } finally {
    setTimeout(() => (pending -= 1), 50);
  }
};
window.WebSocket = class extends WebSocket {
  constructor(...options) {
    super(...options);
    this.addEventListener("message", ({ data }) => received.push(`${this.url}: ${data}`));
  }
};
"""
# Returns null while the page is loading. Controls that only change the view are left out.
_LIST_CONTROLS = """
await new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(done)));
if (pending || !document.querySelector("main h1")) return null;
const kinds = "button, .button, input, textarea, select, [href^='/deploy'], [href^='/terminal']";
const views = `[aria-pressed], :is(.output, nav, .filter) *, .fold, .copy, [type=search],
  [type=range]`;
const labels = [...document.querySelectorAll(`main :is(${kinds}):not(${views}, [hidden])`)]
  .map((control) => control.ariaLabel ?? control.textContent);
return { labels };
"""
_VIEW_LABELS = {"Compare", "Copy", "Replay", "Full screen", "View logs", "View node"}
_REQUEST = """
const { call, post } = await import("/page/login.js");
const response = await (arguments[1] ? post(...arguments) : call(arguments[0]));
return [response.status, await response.json()];
"""
_FIRST_MESSAGES = """
const socket = (await import("/page/login.js")).connect(arguments[0]);
const messages = [];
await new Promise((done) => {
  socket.onmessage = ({ data }) => messages.push(String(data)) === arguments[1] && done();
  socket.onclose = done;
});
socket.close();
return messages.join();
"""


class Visitor:
    """A browser that is logged in with a link."""

    def __init__(self, window: Browser, link: str) -> None:
        self.window = window
        window.open("about:blank")
        window.open(link)
        window.sees("Services", within="main")
        window.run(_RECORD)

    def list_labels(self, path: str) -> list[str]:
        """Open a page, and return the label of each control that changes something."""
        go_to(self.window, path)
        page = eventually(lambda: self.window.run(_LIST_CONTROLS), 60, f"the page {path}")
        return [label for label in page["labels"] if label not in _VIEW_LABELS]

    def list_controls(self, path: str) -> set[str]:
        """Like `list_labels`, but without repetitions."""
        return set(self.list_labels(path))

    def read(self, name: str, **params: object) -> int:
        """Perform a read, and return the status."""
        return int(self.window.run(_REQUEST, f"/ask/{name}?{urlencode(params)}")[0])

    def plan(self, name: str, params: Mapping[str, object]) -> tuple[int, Any]:
        """Plan a change, and return the status and the body."""
        status, body = self.window.run(_REQUEST, f"/do/{name}", params)
        return status, body

    def apply(self, name: str, params: Mapping[str, object]) -> tuple[int, Any]:
        """Plan a change and confirm it, and return the last status and body."""
        status, plan = self.plan(name, params)
        if status != 200:
            return status, plan
        shown = {key: plan[key] for key in ("digest", "confirmation")}
        return self.plan(name, {**params, **shown, "is_confirmed": True})

    def stream(self, path: str, count: int = 1) -> str:
        """Return the first messages of a WebSocket."""
        return str(self.window.run(_FIRST_MESSAGES, path, count))

    def find_leaks(self, secrets: tuple[str, ...]) -> list[str]:
        """Return the start of each response so far that contains one of these secrets."""
        received = self.window.run("return received")
        return [text[:300] for text in received if any(secret in text for secret in secrets)]
