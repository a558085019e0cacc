"""Browser tests of the overview and service pages."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Callable
from pathlib import Path

from skep.domain.base import SECOND_NS, pairs, replace
from skep.domain.spec.service import FailureAction, RunSpec, ServiceSpec, TaskSpec
from tests.browser.conftest import running_ui
from tests.browser.steps import buttons, create_user, go_to
from tests.browser.webdriver import Browser
from tests.support.local_cluster import ROOT, LocalCluster, eventually

PICTURE = ROOT / "docs/images/ui.webp"
FRAME_S = 0.6
SNEAKY = "<img src=x onerror=alert(1)>"


def test_overview_shows_example_stack(page: Browser) -> None:
    page.sees("All services are healthy", "demo_timecheck", "2/2", "demo_web", "3/3", "8080")
    page.sees("w1", "w2", "w3", "leader", within=".nodes")


def test_scale_shows_plan_and_applies_it(page: Browser, shared: LocalCluster) -> None:
    page.click("demo_timecheck")
    page.click("Scale")
    page.type("Replicas", "4")
    page.click("Review changes")
    page.sees("2 tasks will be started", "skep service scale demo_timecheck=4", within="dialog")
    page.click("Scale", "dialog button")
    page.sees("4 of 4 running")
    page.sees("demo_timecheck.4", within="main")
    shared.sdk.services.scale("demo_timecheck", 2)
    page.sees("2 of 2 running")


def test_autoscaled_service_shows_its_decisions(page: Browser, shared: LocalCluster) -> None:
    queue = ("--autoscale-queue-cmd", "echo 2", "--autoscale-queue-target", "1")
    shared.skep(
        "service", "create", "--name", "mailer", "--autoscale-max", "3", *queue, "sleep", "999"
    )
    page.click("mailer")
    page.sees("1 to 3 replicas", "autoscaled 1 -> 2: queue length is 2", within="main")


def test_blue_green_release_is_promoted(page: Browser, shared: LocalCluster) -> None:
    strategy = ("--update-strategy", "blue-green", "--canary-keep-old", "0s")
    shared.skep("service", "create", "--name", "store", *strategy, "sleep", "999")
    shared.skep("service", "update", "store", "--env-add", "VERSION=2")
    page.click("store")
    page.click("Promote")
    page.sees("skep service approve", within="dialog")
    page.click("Promote", "dialog button")
    eventually(lambda: shared.sdk.services.get("store").is_converged, 60)
    assert shared.sdk.services.get("store").service.revision == 2
    # The service's page would log a failed request once the service is removed.
    page.click("Overview")


def test_rebalance_shows_plan_and_starts_a_run(page: Browser, shared: LocalCluster) -> None:
    page.click("Rebalance")
    page.sees("skep node rebalance", within="dialog")
    page.click("Rebalance", "dialog button")

    def list_runs() -> list[str]:
        return [
            row.id for row in shared.sdk.operations.list(include_finished=True) if row.rebalance
        ]

    shared.sdk.operations.wait(eventually(list_runs, 60)[0])


def test_failed_release_shows_rollback_and_reason(page: Browser, shared: LocalCluster) -> None:
    def break_it(spec: ServiceSpec) -> ServiceSpec:
        run = replace(spec.task.run, command=("sh", "-c", "echo no database; exit 3"), args=())
        update = replace(spec.update, failure_action=FailureAction.ROLLBACK)
        return replace(spec, task=replace(spec.task, run=run), update=update)

    shared.sdk.services.change("demo_timecheck", break_it)
    page.sees("Healthy, rolled back: ", "exit (3)", within=".services")
    page.click("demo_timecheck")
    page.sees("was rolled back", "no database", within="main")


def test_open_page_offers_resume_when_update_pauses(page: Browser, shared: LocalCluster) -> None:
    page.click("demo_timecheck")
    page.sees("2 of 2 running", within="main")

    def break_it(spec: ServiceSpec) -> ServiceSpec:
        run = replace(spec.task.run, command=("sh", "-c", "exit 4"), args=())
        update = replace(spec.update, failure_action=FailureAction.PAUSE)
        return replace(spec, task=replace(spec.task, run=run), update=update)

    shared.sdk.services.change("demo_timecheck", break_it)
    page.sees("Resume update", "paused", within="main")
    page.click("Roll back")
    page.click("Roll back", "dialog button")
    eventually(lambda: "Resume update" not in page.text("main"), 30)
    page.sees("2 of 2 running", within="main")


def test_logs_continue_across_update(page: Browser, shared: LocalCluster) -> None:
    page.click("demo_timecheck")
    page.sees("App version: 1.0", within=".lines")

    def release(spec: ServiceSpec) -> ServiceSpec:
        run = replace(spec.task.run, env=pairs({"VERSION": "2.0"}))
        return replace(spec, task=replace(spec.task, run=run))

    shared.sdk.services.change("demo_timecheck", release)
    page.sees("App version: 2.0", within=".lines", within_s=60)


def test_ui_survives_leader_failure(page: Browser, shared: LocalCluster) -> None:
    page.run("window.mark = 'not loaded again'")
    lost = shared.leader()
    shared.kill(lost)
    eventually(lambda: shared.leader() not in ("", lost), 30)
    shared.sdk.services.scale("demo_web", 4)
    page.sees("4/4", f"leader: {shared.leader()}", within="main", within_s=60)
    assert page.run("return window.mark") == "not loaded again"
    shared.start(lost)
    shared.sdk.services.scale("demo_web", 3)
    shared.sdk.wait_converged(["demo_web"], timeout_s=60)
    page.sees("3/3", within="main")
    # The browser logs the broken streams, although the UI reconnects.
    page.errors()


def test_viewers_have_no_buttons(window: Browser, shared: LocalCluster, tmp_path: Path) -> None:
    with running_ui(create_user(shared, tmp_path, "vera", "--role", "viewer")) as address:
        window.open("about:blank")
        window.open(address)
        window.sees("vera, viewer", "demo_web")
        window.click("demo_web")
        window.sees("demo_web.1", "3 of 3 running", "Logs")
        assert buttons(window) == set()


def test_scoped_deployer_has_buttons_only_for_allowed_stacks(
    window: Browser, shared: LocalCluster, tmp_path: Path
) -> None:
    anna = create_user(shared, tmp_path, "anna", "--role", "deployer", "--stack", "shop*")
    file = "name: {}\nservices:\nweb:\ncommand: sh -c 'echo it runs; sleep 1000'\nuser: nobody"
    with running_ui(anna) as address:
        window.open("about:blank")
        window.open(address)
        window.click("demo_web")
        window.sees("demo_web.1", "3 of 3 running")
        assert buttons(window) == set()
        assert "Logs" not in window.text("main")
        window.click("Stacks")
        window.click("demo")
        window.click("Settings")
        window.sees("Stack file", within="main")
        assert "Edit" not in window.text("main")
        window.click("Stacks")
        window.click("Deploy a stack file")
        window.type("Stack file", file.format("bank"))
        window.sees(
            "limited to the stacks shop* and cannot access stack 'bank'", within=".problems"
        )
        window.type("Stack file", file.format("shop"))
        window.click("Deploy shop")
        window.sees("shop_web", "1/1", "Edit", within="main")
        window.click("shop_web")
        window.sees("1 of 1 running", "it runs", "Terminal", within="main")
        assert buttons(window) == {"Scale", "Edit", "Restart", "Stop", "Remove"}
        window.click("Scale")
        window.type("Replicas", "2")
        window.click("Review changes")
        window.click("Scale", "dialog button")
        window.sees("2 of 2 running")
        window.click("Terminal")
        window.sees("$", within=".xterm-rows")
        window.keys("id -un\ue007")
        window.sees("nobody", within=".xterm-rows")
    # The browser logs the request for the rejected file.
    window.errors()


def test_user_text_is_not_rendered_as_html(page: Browser, shared: LocalCluster) -> None:
    run = RunSpec(command=("sh", "-c", f"while :; do echo '{SNEAKY}'; sleep 1; done"), image=SNEAKY)
    spec = ServiceSpec(name="sneaky", task=TaskSpec(run=run), labels=pairs({"note": SNEAKY}))
    shared.sdk.services.create(spec)
    page.click("sneaky")
    page.sees(SNEAKY, within=".lines")
    assert page.run("return document.querySelectorAll('main img').length") == 0


def test_ui_follows_color_scheme(page: Browser) -> None:
    background = "return getComputedStyle(document.body).backgroundColor"
    light = page.run(background)
    page.resize(1440, 900, is_dark=True)
    page.sees("demo_web")
    assert page.run(background) != light


def test_unknown_path_shows_not_found(page: Browser) -> None:
    for address in ("/100%", "/constructor"):
        go_to(page, address)
        page.sees("Page not found", within="main")
        page.click("Go to the overview")
        page.sees("demo_web", within="main")


def test_interrupted_page_load_is_retried(window: Browser, address: str) -> None:
    window.open("about:blank")
    window.block("*/page/wall.js")
    window.open(address)
    navigation_type = "return performance.getEntriesByType('navigation')[0].type"
    eventually(lambda: window.run(navigation_type) == "reload", 30)
    window.block()
    window.sees("demo_web")
    window.errors()


def test_list_pages_open(page: Browser) -> None:
    for name in ("Stacks", "Networks", "Configs & secrets", "Volumes"):
        page.click(name)
        page.sees(name.replace("&", "and"), within="main h1")


def test_search_works_with_keyboard(page: Browser) -> None:
    page.keys("/demo_w")
    page.sees("demo_web", within="#found")
    page.keys("\ue007")
    page.sees("demo_web", within="main h1")


def test_record_readme_animation(page: Browser, shared: LocalCluster, tmp_path: Path) -> None:
    """Record a rolling update during which a node fails."""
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

    def updated_slots() -> int:
        value = page.run("return document.querySelector('.services progress:not([hidden])')?.value")
        return int(value or 0)

    frames = [tmp_path / "0.png"]
    captured_at = 0.0

    def record(until: Callable[[], object]) -> None:
        """Capture frames until a condition is met."""

        def look() -> bool:
            nonlocal captured_at
            if time.monotonic() - captured_at >= FRAME_S:
                captured_at = time.monotonic()
                page.screenshot(frames[-1])
                frames.append(tmp_path / f"{len(frames)}.png")
            return bool(until())

        eventually(look, 90)

    page.resize(1360, 680)
    eventually(lambda: "Memory" in page.text(".nodes"), 60)
    shared.sdk.services.change("shop_cart", release)
    record(lambda: updated_slots() >= 2)
    shared.kill("w3")
    record(lambda: "w3 is down" in page.text("h1"))
    record(lambda: page.text("h1") == "w3 is down" and not updated_slots())
    shared.start("w3")
    record(lambda: "All services are healthy" in page.text("h1"))
    record(lambda: len(frames) % 4 == 0)
    speed = ("-lossy", "-q", "70", "-d", str(int(FRAME_S * 600)))
    subprocess.run(("img2webp", *speed, *frames[:-1], "-o", PICTURE), check=True)
