"""The updates chapter of a Docker Swarm tutorial.

It covers merged stack files, health checks, update parallelism and order, and automatic rollback.
"""

from __future__ import annotations

import contextlib
import re
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from skep.cli.views.convergence import progress_line
from skep.client.cluster import POLL_INTERVAL_S
from tests.support.course import Course, file_of, in_containers
from tests.support.local_cluster import eventually

pytestmark = [
    in_containers,
    # Faster, dedicated tests also cover updates.
    pytest.mark.long,
]

API, WEB, IMAGES = "numbers_numbers-api", "numbers_numbers-web", "gallery_iotd"
PORT = 80
# The web service has a task on each of three nodes.
ALL = {API: "6/6", WEB: "3/3"}
APP, PROD = "numbers/docker-compose.yml", "numbers/prod.yml"
CHECKS, UPDATES, ROLLBACKS = (
    f"numbers/prod-{name}.yml" for name in ("healthcheck", "update-config", "rollback-config")
)
PROGRESS = re.compile(r": updated \d/\d(?: \((\d) in flight\))?, (\d)/\d running")
ROLLED_BACK = 6
MOVED_S = 60.0


def test_successive_releases_and_rollbacks(course: Course, tmp_path: Path) -> None:
    deploy_merged_files(course, tmp_path / "stack.yml")
    update_one_task_at_a_time(course)
    check_update_uses_its_new_policy(course)
    check_bad_release_rolls_back(course, APP, PROD, CHECKS, UPDATES, "numbers/v5-bad.yml")
    check_bad_release_rolls_back(
        course, APP, PROD, CHECKS, UPDATES, ROLLBACKS, "numbers/v5-bad.yml"
    )
    # The restored spec has its original settings. The history shows the settings that the rollback
    # used.
    assert "- deploy.rollback_config.parallelism: 6" in course.skep("history", API, "--from", "6")
    deploy_utf16_file(course, tmp_path / "prod-full.yml")


def deploy_merged_files(course: Course, merged: Path) -> None:
    files = ("-c", file_of(APP), "-c", file_of(PROD))
    merged.write_text(course.skep("stack", "config", *files))
    course.deploy_and_wait("numbers", str(merged))
    assert course.services("numbers") == ALL
    for node in course.net.workers:
        assert re.fullmatch(r"Random number: \d\d?", course.page(PORT, node=node))


def update_one_task_at_a_time(course: Course) -> None:
    with record_progress(course, API) as progress:
        course.deploy_and_wait("numbers", APP, PROD, CHECKS, "numbers/v2.yml")
    # If the file specifies no order, a service without storage is updated start-first.
    assert progress_extremes(progress) == (1, 6)
    check = inspect_section(course, WEB, "Task")["Health check"]
    assert check == "image default, every 2s, unhealthy after 3 failures"
    images = [row[2] for row in course.rows("service", "ps", API)]
    assert images == ["diamol/ch08-numbers-api:v2", "diamol/ch08-numbers-api"] * 6


def check_update_uses_its_new_policy(course: Course) -> None:
    with record_progress(course, API) as progress:
        course.deploy_and_wait("numbers", APP, PROD, CHECKS, UPDATES, "numbers/v3.yml")
    assert progress_extremes(progress) == (3, 6)
    policy = inspect_section(course, API, "UpdateConfig")
    assert (policy["Parallelism"], policy["Order"]) == ("3", "start-first")
    assert inspect_section(course, API, "UpdateStatus")["State"] == "completed"


def check_bad_release_rolls_back(course: Course, *files: str) -> None:
    with record_progress(course, API) as progress:
        result = course.deploy("numbers", *files)
    assert result.returncode == ROLLED_BACK, result.stderr
    assert progress_extremes(progress) == (3, 6)
    status = inspect_section(course, API, "UpdateStatus")
    assert status["State"] == "rolled back"
    prefix = rf"rollback completed \(rolled back to revision \d+ because {API} failed: "
    cause = rf"failure or early termination of task {API}\.\d \(\w+\): unhealthy: "
    assert re.match(prefix + cause, status["Message"])
    assert inspect_section(course, API, "Task")["Image"] == "diamol/ch08-numbers-api:v3"
    eventually(lambda: course.services("numbers") == ALL, MOVED_S, "all tasks are running")


def deploy_utf16_file(course: Course, full: Path) -> None:
    """Deploy a UTF-16 file with Windows line endings."""
    text = Path(file_of("numbers/prod-full.yml")).read_text()
    full.write_bytes(f"\ufeff{text}".replace("\n", "\r\n").encode("utf-16-le"))
    course.deploy_and_wait("numbers", APP, str(full), "numbers/v5.yml")
    assert course.services("numbers") == ALL
    assert inspect_section(course, API, "Task")["Image"] == "diamol/ch14-numbers-api:v5"
    assert re.fullmatch(r"Random number: \d\d?", course.page(PORT))


def test_gallery_updates_in_pairs_and_survives_drain(course: Course) -> None:
    course.deploy_and_wait("gallery", "image-gallery/chapter14.yml")
    with record_progress(course, IMAGES) as progress:
        course.deploy_and_wait("gallery", "image-gallery/chapter14.yml", "image-gallery/v2.yml")
    assert progress_extremes(progress) == (2, 4)
    update, rollback = (
        inspect_section(course, IMAGES, f"{name}Config") for name in ("Update", "Rollback")
    )
    assert (update["Parallelism"], update["On failure"]) == ("2", "rollback")
    assert rollback["Parallelism"] == "4"
    drain_and_reactivate_node(course)


def drain_and_reactivate_node(course: Course) -> None:
    # Other tests have tasks pinned to the other two nodes.
    node = "w2"
    assert node in course.net.nodes_of(IMAGES)
    try:
        course.skep("node", "update", "--availability", "drain", "--wait", node)
        assert course.net.nodes_of(IMAGES) == {"w1", "w3"}
        assert course.services("gallery")[IMAGES] == "4/4"
        assert course.page(PORT, node=node).startswith("Comet, logged, by ")
    finally:
        course.skep("node", "update", "--availability", "active", node)
    assert re.search(rf" {node} .* Ready +Active", course.skep("node", "ls"))


# ------------------------------------------------------------------------------- helpers


@contextlib.contextmanager
def record_progress(course: Course, service: str) -> Iterator[list[str]]:
    """Collect the progress lines that a terminal would show for a service."""
    lines: list[str] = []
    sdk, is_finished = course.net.cluster.sdk, threading.Event()

    def poll() -> None:
        while not is_finished.wait(POLL_INTERVAL_S):
            view = sdk.services.get(service)
            lines.append(progress_line(view, tasks=sdk.tasks.list(service=service)))

    with ThreadPoolExecutor(1) as pool:
        polling = pool.submit(poll)
        try:
            yield lines
        finally:
            is_finished.set()
        polling.result()


def progress_extremes(progress: list[str]) -> tuple[int, int]:
    """Return the most tasks in flight and the fewest running slots in an update's progress."""
    matches = map(PROGRESS.search, progress)
    steps = [(int(match[1] or 0), int(match[2])) for match in matches if match]
    return max(step[0] for step in steps), min(step[1] for step in steps)


def inspect_section(course: Course, service: str, section: str) -> dict[str, str]:
    """Return one section of `skep service inspect --pretty` as a dictionary."""
    text = course.skep("service", "inspect", "--pretty", service)
    _, _, rest = text.partition(f"\n{section}:\n")
    lines = re.match(r"(?: .*\n?)*", rest)
    assert lines
    pairs = (line.partition(":") for line in lines[0].splitlines())
    return {name.strip(): value.strip() for name, _, value in pairs}
