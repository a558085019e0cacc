"""What users do on the web page."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Callable
from pathlib import Path

from skep.domain.base import SECOND_NS, pairs, replace
from skep.domain.spec.service import FailureAction, RunSpec, ServiceSpec, TaskSpec
from tests.browser.conftest import page_of
from tests.browser.webdriver import Browser
from tests.support.commands import Commands
from tests.support.local_cluster import ROOT, LocalCluster, eventually

PICTURE = ROOT / "docs/ui.webp"
FRAME_S = 0.6
SNEAKY = "<img src=x onerror=alert(1)>"


def test_the_overview_shows_the_example(page: Browser) -> None:
    page.sees("Everything runs as specified", "demo_timecheck", "2/2", "demo_web", "3/3", "8080")
    page.sees("w1", "w2", "w3", "leads", within=".nodes")


def test_a_service_is_scaled_after_its_effect_was_read(page: Browser, shared: LocalCluster) -> None:
    page.click("demo_timecheck")
    page.type("Replicas", "4")
    page.click("Scale")
    page.sees("2 tasks will be started", "skep service scale demo_timecheck=4", within="dialog")
    page.click("Scale to 4 replicas")
    page.sees("4 of 4 run")
    page.sees("demo_timecheck.4", within="main")
    shared.sdk.services.scale("demo_timecheck", 2)
    page.sees("2 of 2 run")


def test_a_bad_release_goes_back_with_its_reason(page: Browser, shared: LocalCluster) -> None:
    def break_it(spec: ServiceSpec) -> ServiceSpec:
        run = replace(spec.task.run, command=("sh", "-c", "echo no database; exit 3"), args=())
        update = replace(spec.update, failure_action=FailureAction.ROLLBACK)
        return replace(spec, task=replace(spec.task, run=run), update=update)

    shared.sdk.services.change("demo_timecheck", break_it)
    page.sees("Converged, rolled back: ", "exit (3)", within=".services")
    page.click("demo_timecheck")
    page.sees("the latest update", "no database", within="main")


def test_a_paused_update_can_be_resumed_from_a_page_that_was_open(
    page: Browser, shared: LocalCluster
) -> None:
    page.click("demo_timecheck")
    page.sees("2 of 2 run", within="main")

    def break_it(spec: ServiceSpec) -> ServiceSpec:
        run = replace(spec.task.run, command=("sh", "-c", "exit 4"), args=())
        update = replace(spec.update, failure_action=FailureAction.PAUSE)
        return replace(spec, task=replace(spec.task, run=run), update=update)

    shared.sdk.services.change("demo_timecheck", break_it)
    page.sees("Resume the update", "paused", within="main")
    page.click("Roll back")
    page.click("Roll back", "dialog button")
    eventually(lambda: "Resume the update" not in page.text("main"), 30)
    page.sees("2 of 2 run", within="main")


def test_output_goes_on_through_an_update(page: Browser, shared: LocalCluster) -> None:
    page.click("demo_timecheck")
    page.sees("App version: 1.0", within=".lines")

    def release(spec: ServiceSpec) -> ServiceSpec:
        run = replace(spec.task.run, env=pairs({"VERSION": "2.0"}))
        return replace(spec, task=replace(spec.task, run=run))

    shared.sdk.services.change("demo_timecheck", release)
    page.sees("App version: 2.0", within=".lines", within_s=60)


def test_the_page_goes_on_without_the_leader(page: Browser, shared: LocalCluster) -> None:
    page.run("window.mark = 'not loaded again'")
    lost = shared.leader()
    shared.kill(lost)
    eventually(lambda: shared.leader() not in ("", lost), 30)
    shared.sdk.services.scale("demo_web", 4)
    page.sees("4/4", f"{shared.leader()} leads", within="main", within_s=60)
    assert page.run("return window.mark") == "not loaded again"
    shared.start(lost)
    shared.sdk.services.scale("demo_web", 3)
    shared.sdk.wait_converged(["demo_web"], timeout_s=60)
    page.sees("3/3", within="main")
    # The browser reports streams that broke, but the page connects again.
    page.errors()


def commands_of(shared: LocalCluster, folder: Path, name: str, *options: str) -> Commands:
    """The commands of a new user."""
    shared.skep("user", "create", name, *options, "--file", str(folder / name))
    found = Commands({**shared.environ, "SKEP_CONFIG": str(folder / "config.json")})
    found.skep("context", "import", str(folder / name))
    return found


def buttons(window: Browser) -> set[str]:
    """Everything that can be clicked, but for links to other things."""
    # Comparing revisions changes nothing, nor does another span of the curves, or saved output.
    script = """
        const others = "[aria-pressed], .output button";
        const found = document.querySelectorAll(`main button:not(${others})`);
        return [...found].map((button) => button.innerText)"""
    return set(window.run(script)) - {"Compare"}


def test_viewers_have_no_buttons(window: Browser, shared: LocalCluster, tmp_path: Path) -> None:
    with page_of(commands_of(shared, tmp_path, "vera", "--role", "viewer")) as address:
        window.open("about:blank")
        window.open(address)
        window.sees("vera, viewer", "demo_web")
        window.click("demo_web")
        window.sees("demo_web.1", "3 of 3 run", "Output")
        assert buttons(window) == set()


def test_deployers_of_some_stacks_have_buttons_for_them(
    window: Browser, shared: LocalCluster, tmp_path: Path
) -> None:
    anna = commands_of(shared, tmp_path, "anna", "--role", "deployer", "--stacks", "shop*")
    file = "name: {}\nservices:\nweb:\ncommand: sh -c 'echo it runs; sleep 1000'\nuser: nobody"
    with page_of(anna) as address:
        window.open("about:blank")
        window.open(address)
        window.click("demo_web")
        window.sees("demo_web.1", "3 of 3 run")
        assert buttons(window) == set()
        assert "Output" not in window.text("main")
        window.click("Stacks")
        window.click("demo")
        window.sees("Its file", within="main")
        assert "Change it" not in window.text("main")
        window.click("Stacks")
        window.click("Deploy a stack file")
        window.type("Stack file", file.format("bank"))
        window.sees("limited to the stacks shop*, which exclude stack 'bank'", within=".problems")
        window.type("Stack file", file.format("shop"))
        window.click("Deploy shop")
        window.sees("shop_web", "1/1", "Change it", within="main")
        window.click("shop_web")
        window.sees("1 of 1 run", "it runs", "Terminal", within="main")
        assert buttons(window) == {"Scale", "Image and environment", "Restart", "Remove"}
        window.type("Replicas", "2")
        window.click("Scale")
        window.click("Scale to 2 replicas")
        window.sees("2 of 2 run")
        window.click("Terminal")
        window.sees("$", within=".xterm-rows")
        window.keys("id -un\ue007")
        window.sees("nobody", within=".xterm-rows")
    shared.sdk.stacks.remove("shop")
    # The browser reports the file that was refused.
    window.errors()


def test_text_never_becomes_markup(page: Browser, shared: LocalCluster) -> None:
    run = RunSpec(command=("sh", "-c", f"while :; do echo '{SNEAKY}'; sleep 1; done"), image=SNEAKY)
    spec = ServiceSpec(name="sneaky", task=TaskSpec(run=run), labels=pairs({"note": SNEAKY}))
    shared.sdk.services.create(spec)
    page.click("sneaky")
    page.sees(SNEAKY, within=".lines")
    assert page.run("return document.querySelectorAll('main img').length") == 0
    shared.sdk.services.remove("sneaky")


def test_the_page_changes_with_the_theme(page: Browser) -> None:
    ground = "return getComputedStyle(document.body).backgroundColor"
    light = page.run(ground)
    page.resize(1440, 900, is_dark=True)
    page.sees("demo_web")
    assert page.run(ground) != light


def test_an_address_that_nothing_has_is_none(page: Browser) -> None:
    go = "history.pushState(null, '', arguments[0]); dispatchEvent(new PopStateEvent('popstate'))"
    for address in ("/100%", "/constructor"):
        page.run(go, address)
        page.sees("There is no such page", within="main")
        page.click("Go to the overview")
        page.sees("demo_web", within="main")


def test_a_page_that_was_cut_off_loads_again(window: Browser, address: str) -> None:
    window.open("about:blank")
    window.block("*/page/wall.js")
    window.open(address)
    how = "return performance.getEntriesByType('navigation')[0].type"
    eventually(lambda: window.run(how) == "reload", 30)
    window.block()
    window.sees("demo_web")
    window.errors()


def test_each_list_opens(page: Browser) -> None:
    for name in ("Stacks", "Networks", "Configs & secrets", "Volumes"):
        page.click(name)
        page.sees(name.replace("&", "and"), within="main h1")


def test_the_search_finds_things_by_keyboard(page: Browser) -> None:
    page.keys("/demo_w")
    page.sees("demo_web", within="#found")
    page.keys("\ue007")
    page.sees("demo_web", within="main h1")


def test_the_readme_has_its_picture(page: Browser, shared: LocalCluster, tmp_path: Path) -> None:
    """A release, during which a node is lost."""
    sleeping = RunSpec(command=("sleep", "1000"))
    services = {"shop_cart": 6, "shop_orders": 4, "shop_search": 5, "mail": 2}
    for name, replicas in services.items():
        shared.sdk.services.create(
            ServiceSpec(name=name, replicas=replicas, task=TaskSpec(run=sleeping))
        )
    shared.sdk.wait_converged([*services], timeout_s=60)

    def release(spec: ServiceSpec) -> ServiceSpec:
        changed = replace(spec.task.run, env=pairs({"RELEASE": "two"}))
        slowly = replace(spec.update, delay_ns=2 * SECOND_NS)
        return replace(spec, task=replace(spec.task, run=changed), update=slowly)

    def done() -> int:
        found = page.run("return document.querySelector('.services progress:not([hidden])')?.value")
        return int(found or 0)

    frames = [tmp_path / "0.png"]
    taken = 0.0

    def film(until: Callable[[], object]) -> None:
        """Take pictures until something has happened."""

        def look() -> bool:
            nonlocal taken
            if time.monotonic() - taken >= FRAME_S:
                taken = time.monotonic()
                page.picture(frames[-1])
                frames.append(tmp_path / f"{len(frames)}.png")
            return bool(until())

        eventually(look, 90)

    page.resize(1200, 640)
    eventually(lambda: "free memory" in page.text(".nodes"), 60)
    shared.sdk.services.change("shop_cart", release)
    film(lambda: done() >= 2)
    shared.kill("w3")
    film(lambda: "w3 is down" in page.text("h1"))
    film(lambda: page.text("h1") == "w3 is down" and not done())
    shared.start("w3")
    film(lambda: "Everything runs" in page.text("h1"))
    film(lambda: len(frames) % 4 == 0)
    speed = ("-lossy", "-q", "70", "-d", str(int(FRAME_S * 600)))
    subprocess.run(("img2webp", *speed, *frames[:-1], "-o", PICTURE), check=True)
    for name in services:
        shared.sdk.services.remove(name)
