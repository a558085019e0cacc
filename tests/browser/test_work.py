"""Browser tests of stacks, secrets, logs, terminals, and the UI served by managers."""

from __future__ import annotations

import tempfile
from pathlib import Path

import yaml

from tests.browser.steps import ENTER
from tests.browser.webdriver import Browser
from tests.support.local_cluster import LocalCluster, eventually


def test_stack_file_is_validated_and_deployed(page: Browser) -> None:
    page.click("Stacks")
    page.click("Deploy a stack file")
    # The editor indents new lines automatically.
    page.type("Stack file", "name: hello\nservices:\nweb:\ncommand: sleep 1000\nscale: two")
    page.sees("Line 5", "'two' is not an integer", within=".problems")
    page.type("Stack file", "name: hello\nservices:\nweb:\ncommand: sleep 1000\nscale: 2")
    page.sees("hello_web will be created", "skep stack deploy -c stack.yml hello", within=".plan")
    page.click("Deploy hello")
    page.sees("hello_web", "2/2", "Healthy", within="main")
    page.click("Edit")
    page.sees("no service will change", within=".plan")
    # The browser logs the request for the rejected file.
    page.errors()


def test_service_form_adds_service_to_file(page: Browser) -> None:
    page.click("Stacks")
    page.click("Deploy a stack file")
    page.click("PostgreSQL")
    text = "return document.querySelector('textarea[aria-label=\"Stack file\"]').value"
    eventually(lambda: "image: postgres" in page.run(text), 30)
    assert "POSTGRES_PASSWORD: PASSWORD" not in page.run(text)
    page.click("Add a service", "summary")
    for label, value in {
        "Name": "admin",
        "Image": "adminer:5",
        "Container port": "8080",
        "Published port": "8081",
        "Environment (one KEY=VALUE per line)": "ADMINER_DEFAULT_SERVER=postgres",
    }.items():
        page.type(label, value)
    page.click("Add to file")
    written = yaml.safe_load(page.run(text))
    assert written["services"].keys() == {"postgres", "admin"}
    assert written["services"]["admin"] == {
        "image": "adminer:5",
        "ports": ["8081:8080"],
        "environment": ["ADMINER_DEFAULT_SERVER=postgres"],
    }
    assert written["volumes"] == {"data": None}
    # The browser logs that the file was rejected, because this cluster cannot run containers.
    page.errors()


def test_stack_rollback_restores_all_services(
    page: Browser, shared: LocalCluster, tmp_path: Path
) -> None:
    for word in ("one", "two"):
        run = f"command: sh -c 'echo release {word}; exec sleep 1000'"
        (tmp_path / "again.yml").write_text(f"services: {{web: {{{run}}}, db: {{{run}}}}}")
        shared.sdk.stacks.deploy_file(tmp_path / "again.yml")
        shared.sdk.stacks.wait("again", timeout_s=60)
    page.click("Stacks")
    page.sees("again", "Healthy", within="main")
    page.click("again")
    page.click("Releases")
    page.sees("again_db: command", "again_web: command", within="main")
    page.click("Restore")
    page.sees("again will restore revision 1", "skep rollback -p again --to 1")
    assert "release one" not in page.text("dialog")
    page.click("Show confidential values")
    page.sees("release one", within="dialog")
    page.click("Restore", "dialog button")
    page.sees("#3 Rollback to #1", within="main table")
    page.click("Settings")
    page.click("Show confidential values")
    page.sees("Stack file (revision 3)", "release one", within="main")
    shared.sdk.stacks.wait("again", timeout_s=60)


def test_create_and_remove_secret(page: Browser) -> None:
    page.click("Configs & secrets")
    page.click("Create a secret")
    page.type("Name", "door")
    page.type("Content", "open sesame")
    page.click("Review changes")
    page.sees("only tasks that use it can read it", "skep secret create door -", within="dialog")
    page.click("Create a secret", "dialog button")
    page.click("door")
    page.sees("Used by no service", "Only tasks that use this secret can read it", within="main")
    page.click("Remove")
    page.click("Remove", "dialog button")
    page.click("Configs & secrets")
    eventually(lambda: "door" not in page.text("main"), 30)
    # The browser logs a failed request for the removed secret.
    page.errors()


def test_suggested_fix_can_be_applied_with_button(page: Browser, shared: LocalCluster) -> None:
    shared.skep(
        *(
            "service",
            "create",
            "-d",
            "--name",
            "learner",
            "--constraint",
            "node.labels.gpu == true",
        ),
        *("--", "sleep", "1000"),
    )
    page.click("learner")
    page.click("Label a node gpu=true")
    page.click("Review changes")
    page.sees("w1 will get the label gpu=true", "skep node update w1 --label-add", within="dialog")
    page.click("Label a node gpu=true", "dialog button")
    page.sees("1 of 1 running", within="main")


def test_logs_can_be_filtered_by_task_and_time(page: Browser, shared: LocalCluster) -> None:
    choose = """const field = document.querySelector(`select[aria-label="${arguments[0]}"]`);
        field.value = arguments[1];
        field.dispatchEvent(new Event("change"));"""
    # Earlier tests scaled this service, so its slot numbers are unpredictable.
    first, second, *_ = (task.name for task in shared.sdk.tasks.list(service="demo_web"))
    page.click("demo_web")
    page.sees(f"{first} on", f"{second} on", within=".lines")
    page.run(choose, "Task", second)
    eventually(lambda: f"{first} on" not in page.text(".lines"), 10)
    page.run(choose, "Time range", "3600")
    page.sees(f"{second} on", within=".lines")
    assert f"{first} on" not in page.text(".lines")
    page.run(choose, "Task", "")
    page.sees(f"{first} on", f"{second} on", within=".lines")


def test_link_opens_log_line(page: Browser, shared: LocalCluster) -> None:
    script = "i=0; while :; do i=$((i+1)); echo line $i.; [ $((i%30)) = 0 ] && sleep 0.3; done"
    shared.skep("service", "create", "--name", "counter", "--", "sh", "-c", script)
    page.click("counter")
    page.sees("line ", within=".lines")
    number, link = page.run("""const line = document.querySelector(".lines > div");
        return [Number(line.innerText.match(/line (\\d+)/)[1]), line.querySelector("a").href]""")
    # Wait until the line is too old to be part of the initial tail.
    page.sees(f"line {number + 300}.", within=".lines", within_s=60)
    page.open("about:blank")
    page.open(link)
    page.sees(f"line {number}.", within=".lines [aria-current]")
    page.sees(f"line {number + 1}.", f"line {number + 90}.", within=".lines")
    is_visible = """const { top, bottom } = document.querySelector(".lines [aria-current]")
        .getBoundingClientRect();
        return top > 0 && bottom < innerHeight"""
    eventually(lambda: page.run(is_visible), 10)


def test_terminal_runs_shell_in_task(page: Browser) -> None:
    page.click("demo_web")
    page.click("Terminal")
    page.sees("#", within=".xterm-rows")
    page.keys(f"echo $((6*7)) in $TERM{ENTER}")
    page.sees("42 in xterm-256color", within=".xterm-rows")
    page.keys(f"exit 3{ENTER}")
    page.sees("Exited with code 3", within="main")


def test_manager_hosted_ui_survives_leader_failure(window: Browser, shared: LocalCluster) -> None:
    link = shared.skep("ui", "--link").strip()
    window.open("about:blank")
    window.open(link)
    window.sees("All services are healthy", "admin")
    window.run("window.mark = 'not loaded again'")
    lost = shared.leader()
    shared.kill(lost)
    eventually(lambda: shared.leader() not in ("", lost), 30)
    window.sees(f"leader: {shared.leader()}", f"{lost} unreachable", within="main")
    shared.start(lost)
    window.sees("All services are healthy")
    assert window.run("return window.mark") == "not loaded again"
    # Simulate another browser that opens the same link later.
    window.run("localStorage.clear()")
    window.open("about:blank")
    window.open(link)
    window.sees("Login required", "This link is invalid or has expired", "skep ui --link")
    window.errors()


def test_unready_tasks_differ_from_unhealthy_tasks(page: Browser, shared: LocalCluster) -> None:
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        markers = Path(directory)
        markers.chmod(0o755)
        check = {"interval": "200ms", "retries": 1}
        service = {
            "command": "sleep 1000",
            "healthcheck": {"test": f"test ! -e {markers}/hung", **check},
            "x-ready": {"test": f"! cat {markers}/problem", **check},
            "x-members": {"leader": "test {{.Task.Slot}} = 2"},
            "deploy": {"replicas": 2, "restart_policy": {"condition": "none"}},
        }
        (markers / "pair.yml").write_text(yaml.safe_dump({"services": {"db": service}}))
        shared.sdk.stacks.deploy_file(markers / "pair.yml")
        shared.sdk.stacks.wait("pair", timeout_s=60)
        page.click("pair_db")
        page.sees("2 of 2 running", "running (leader)", within="main")
        (markers / "problem").write_text("<b>no quorum</b>")
        page.sees("0 of 2 running", "not ready (leader)", "<b>no quorum</b>", within="main")
        assert "unhealthy" not in page.text("main")
        # One task is killed immediately, and the other waits for its turn.
        (markers / "hung").touch()
        page.sees("unhealthy", within="main .look.unhealthy")
        assert page.run("return document.querySelector('main .look.unready')") is None
