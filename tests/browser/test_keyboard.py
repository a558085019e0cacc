"""The page without a mouse: everything by Tab, Enter, arrows, Escape and the search."""

from __future__ import annotations

from tests.browser.webdriver import Browser
from tests.support.local_cluster import LocalCluster, eventually

TAB, ENTER, ESCAPE, UP = "\ue004", "\ue007", "\ue00c", "\ue013"
# More keys than to the farthest thing of a page.
TABS_LIMIT = 80
# The text of what has the focus, and the row that it is in; "" unless users can see that it has it.
FOCUSED = """
const at = document.activeElement;
const { top, bottom } = at.getBoundingClientRect();
const isSeen = at !== document.body && at.checkVisibility() && bottom > 0 && top < innerHeight
  && getComputedStyle(at).outlineStyle !== "none";
return isSeen ? (at.ariaLabel ?? at.innerText).trim() : "";
"""


class Person:
    """Someone with a keyboard, who has to see at any time where the focus is."""

    def __init__(self, page: Browser) -> None:
        self._page = page

    def focused(self) -> str:
        """What has the focus, which may still have to arrive."""
        try:
            return str(eventually(lambda: self._page.run(FOCUSED), 10, "a visible focus"))
        except AssertionError:
            at = self._page.run("return document.activeElement.outerHTML.slice(0, 200)")
            raise AssertionError(f"no visible focus, but on {at}") from None

    def press(self, keys: str) -> None:
        """Press keys one after the other."""
        for key in keys:
            self._page.keys(key)
            self.focused()

    def find(self, name: str, title: str = "") -> None:
        """Open something by the search."""
        self.press("/" + name)
        self._page.sees(name, within="#found")
        self.press(ENTER)
        self._page.sees(title or name, within="main h1")
        assert self.focused() == (title or name)

    def go_to(self, text: str) -> None:
        """Press Tab until this has the focus."""
        passed = []
        for _ in range(TABS_LIMIT):
            self._page.keys(TAB)
            passed.append(self.focused())
            if passed[-1] == text:
                return
        raise AssertionError(f"no {text!r} among {passed}")


def test_a_person_with_a_keyboard_gets_everywhere(page: Browser, shared: LocalCluster) -> None:
    person = Person(page)
    person.press(TAB)
    person.find("demo_timecheck")

    # The heading appears first. Tabbing before the links load would skip them.
    page.sees("Output", within=".parts")
    person.go_to("Output")
    person.press(ENTER)
    page.sees("App version", within=".lines")
    person.go_to("Output")
    person.press(UP + UP)
    line = page.run("return document.activeElement.closest('.lines > div').innerText")
    assert "App version" in line

    person.find("demo_timecheck")
    page.sees("Image and environment")
    person.go_to("Restart")
    person.press(ENTER)
    page.sees("skep service restart demo_timecheck", within="dialog")
    person.press(ESCAPE)
    assert person.focused() == "Restart"
    before = {task["id"] for task in shared.running("demo_timecheck")}
    person.press(ENTER)
    page.sees("skep service restart demo_timecheck", within="dialog")
    eventually(lambda: person.focused() == "Restart", 10)
    person.press(ENTER)

    def is_restarted() -> bool:
        # Meanwhile, the page shows each step.
        assert person.focused() == "Restart"
        now = {task["id"] for task in shared.running("demo_timecheck")}
        return len(now) == 2 and not now & before

    eventually(is_restarted, 60)
    page.sees("2 of 2 run", within="main")

    person.find("Configs", "Configs and secrets")
    person.go_to("Create a secret")
    person.press(ENTER + "door")
    person.go_to("Content")
    page.keys("open sesame")
    person.go_to("See what changes")
    person.press(ENTER)
    page.sees("skep secret create door -", within="dialog")
    person.press(ENTER)
    page.sees("door", within="main table")
    assert person.focused() == "Create a secret"
    shared.sdk.secrets.remove("door")

    person.find("Overview", "Everything runs as specified")
    person.go_to("demo_web")
    person.press(ENTER)
    page.sees("3 of 3 run", within="main")
    page.back()
    page.sees("demo_timecheck", within="main")
    assert person.focused() == "demo_web"


def test_the_focus_stays_where_it_is_while_lists_change(
    page: Browser, shared: LocalCluster
) -> None:
    person = Person(page)
    person.press(TAB)
    person.go_to("demo_web")
    # A service with problems is put before all others.
    shared.skep("service", "create", "-d", "--name", "broken", "--", "sh", "-c", "exit 3")
    page.sees("broken", "exit (3)", within=".services")
    assert person.focused() == "demo_web"
    person.find("broken")
    person.go_to("Remove")
    shared.sdk.services.remove("broken")
    page.sees("This service was removed", within="main")
    assert person.focused() == "broken"
    # The browser reports that the page asked for the service once more.
    page.errors()


def test_escape_leaves_the_search(page: Browser) -> None:
    person = Person(page)
    person.press(TAB)
    person.go_to("demo_web")
    person.press("/demo")
    page.sees("demo_web", within="#found")
    person.press(ESCAPE)
    assert person.focused() == "demo_web"
    assert not page.text("#found")
