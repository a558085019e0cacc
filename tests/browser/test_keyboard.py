"""Keyboard navigation with Tab, Enter, Escape, the arrow keys and search."""

from __future__ import annotations

from tests.browser.steps import ENTER, ESCAPE, TAB, UP
from tests.browser.webdriver import Browser
from tests.support.local_cluster import LocalCluster, eventually

# More Tab presses than any element needs.
TABS_LIMIT = 80
# Returns the label of the focused element, or "" unless its focus outline is visible.
FOCUSED = """
const at = document.activeElement;
const { top, bottom } = at.getBoundingClientRect();
const isSeen = at !== document.body && at.checkVisibility() && bottom > 0 && top < innerHeight
  && getComputedStyle(at).outlineStyle !== "none";
return isSeen ? (at.ariaLabel ?? at.innerText).trim() : "";
"""
# Makes a page's controls appear well after its heading, as they do on a busy machine.
DELAY_READS = """
const send = window.fetch;
window.fetch = (...request) =>
  new Promise((done) => setTimeout(done, 2000)).then(() => send(...request));
"""


class KeyboardUser:
    """A keyboard-only user. Checks after every key press that the focus is visible."""

    def __init__(self, page: Browser) -> None:
        self._page = page

    def focused(self) -> str:
        """Wait for a visibly focused element and return its label."""
        try:
            return str(eventually(lambda: self._page.run(FOCUSED), 10, "a visible focus"))
        except AssertionError:
            at = self._page.run("return document.activeElement.outerHTML.slice(0, 200)")
            raise AssertionError(f"focus is not visible; the active element is {at}") from None

    def press(self, keys: str) -> None:
        """Press keys in sequence."""
        for key in keys:
            self._page.keys(key)
            self.focused()

    def find(self, name: str, title: str = "") -> None:
        """Open a page using search."""
        self.press("/" + name)
        self._page.sees(name, within="#found")
        self.press(ENTER)
        self._page.sees(title or name, within="main h1")
        assert self.focused() == (title or name)

    def go_to(self, text: str) -> None:
        """Press Tab until the element with this label has focus."""
        # A page's heading appears first. Tabbing before its controls load would skip them.
        self._page.find("a, button, input, textarea", text)
        visited = []
        for _ in range(TABS_LIMIT):
            self._page.keys(TAB)
            visited.append(self.focused())
            if visited[-1] == text:
                return
        raise AssertionError(f"{text!r} not found among {visited}")


def test_ui_is_usable_with_keyboard_only(page: Browser, shared: LocalCluster) -> None:
    user = KeyboardUser(page)
    user.press(TAB)
    user.find("demo_timecheck")

    # The menu has a link with the same label, which is there before this one.
    page.sees("Logs", within=".parts")
    user.go_to("Logs")
    user.press(ENTER)
    page.sees("App version", within=".lines")
    user.go_to("Logs")
    user.press(UP + UP)
    line = page.run("return document.activeElement.closest('.lines > div').innerText")
    assert "App version" in line

    user.find("demo_timecheck")
    user.go_to("Restart: demo_timecheck")
    user.press(ENTER)
    page.sees("skep restart service/demo_timecheck", within="dialog")
    user.press(ESCAPE)
    assert user.focused() == "Restart: demo_timecheck"
    before = {task["id"] for task in shared.running("demo_timecheck")}
    user.press(ENTER)
    page.sees("skep restart service/demo_timecheck", within="dialog")
    eventually(lambda: user.focused() == "Restart", 10)
    user.press(ENTER)

    def is_restarted() -> bool:
        # Focus must stay on the button while the page updates.
        assert user.focused() == "Restart: demo_timecheck"
        now = {task["id"] for task in shared.running("demo_timecheck")}
        return len(now) == 2 and not now & before

    eventually(is_restarted, 60)
    page.sees("2 of 2 running", within="main")

    user.find("Configs", "Configs and secrets")
    user.go_to("Create a secret")
    user.press(ENTER + "door")
    user.go_to("Content")
    page.keys("open sesame")
    user.go_to("Review changes")
    user.press(ENTER)
    page.sees("skep secret create door -", within="dialog")
    user.press(ENTER)
    page.sees("door", within="main table")
    assert user.focused() == "Create a secret"

    user.find("Overview", "All services are healthy")
    user.go_to("demo_web")
    user.press(ENTER)
    page.sees("3 of 3 running", within="main")
    page.back()
    page.sees("demo_timecheck", within="main")
    assert user.focused() == "demo_web"


def test_focus_survives_list_updates(page: Browser, shared: LocalCluster) -> None:
    user = KeyboardUser(page)
    user.press(TAB)
    user.go_to("demo_web")
    # A failing service is sorted to the top of the list.
    shared.skep("service", "create", "-d", "--name", "broken", "--", "sh", "-c", "exit 3")
    page.sees("broken", "exit (3)", within=".services")
    assert user.focused() == "demo_web"
    page.run(DELAY_READS)
    user.find("broken")
    user.go_to("Remove: broken")
    shared.sdk.services.remove("broken")
    page.sees("This service was removed", within="main")
    assert user.focused() == "broken"
    # The browser logs a failed request for the removed service.
    page.errors()


def test_escape_closes_search_and_restores_focus(page: Browser) -> None:
    user = KeyboardUser(page)
    user.press(TAB)
    user.go_to("demo_web")
    user.press("/demo")
    page.sees("demo_web", within="#found")
    user.press(ESCAPE)
    assert user.focused() == "demo_web"
    assert not page.text("#found")
