"""The first service of a Docker Swarm tutorial, using `skep` instead of `docker`.

The test creates a service, kills its task, reads its logs, updates it and rolls it back. It runs
twice: in a container with a substitute for the tutorial's image, and as a process, where `--image`
names the release and the command is specified separately.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

import pytest

from tests.support.course import Course, in_containers
from tests.support.dockerd import Dockerd
from tests.support.local_cluster import LocalCluster, eventually, kill_pid, local_cluster

# The example stack also has a `timecheck`, whose full name is demo_timecheck.
NAME = "timecheck"
IMAGE = "diamol/ch12-timecheck"
SCRIPT = """
while :; do
  echo "App version: $VERSION; time check: $(date +%H:%M.%S)"
  sleep 0.4
done
"""

# The tutorial uses a window of at least ten seconds, for a command that prints every five.
WINDOW_S = 2.0
# The client and the node share a clock, but a busy machine adds delay.
SLACK_S = 3.0
REPLACED_S = 30.0

ID = r"[0-9a-z]{12}"
LINE = re.compile(
    rf"(?P<at>\S+) {NAME}\.1\.(?P<task>{ID})@(?P<node>w[123])(?: \(rev \d+\))? {{4,}}\| "
    r"App version: (?P<version>\S+); time check: \d\d:\d\d\.\d\d"
)


@dataclass(frozen=True)
class Swarm:
    """The cluster, and the settings that differ between engines."""

    cluster: LocalCluster
    first: tuple[str, ...]
    """The arguments of `service create`."""
    second: tuple[str, ...]
    """The arguments of `service update`."""
    kill: Callable[[dict[str, Any]], None]
    """Kills a task without notifying the managers."""
    is_output_kept: bool
    """Whether the logs of a killed task remain available."""


@pytest.fixture
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with local_cluster(tmp_path_factory.mktemp("skep"), "--managers=1", stack=None) as cluster:
        yield cluster


def test_process_service_lifecycle(cluster: LocalCluster) -> None:
    swarm = Swarm(
        cluster,
        first=(
            *("--engine", "process", "--image", f"{IMAGE}:1.0", "--env", "VERSION=1.0"),
            *("--", "sh", "-c", SCRIPT),
        ),
        second=("--image", f"{IMAGE}:2.0", "--env-add", "VERSION=2.0"),
        kill=lambda task: kill_pid(int(task["pid"])),
        is_output_kept=True,
    )
    run_tutorial(swarm)


@in_containers
def test_container_service_lifecycle(course: Course) -> None:
    swarm = Swarm(
        course.net.cluster,
        first=(f"{IMAGE}:1.0",),
        second=("--image", f"{IMAGE}:2.0"),
        kill=lambda _: remove_last_container(course.docker),
        is_output_kept=False,
    )
    run_tutorial(swarm)


def remove_last_container(docker: Dockerd) -> None:
    """Do the equivalent of `docker container rm -f $(docker container ls --last 1 -q)`."""
    (last,) = docker.get("/containers/json?limit=1")
    assert last["Names"][0].startswith(f"/{NAME}.1.")
    docker.call("DELETE", f"/containers/{last['Id']}?force=1")


def run_tutorial(swarm: Swarm) -> None:
    try:
        check_leader(swarm)
        create_service(swarm)
        check_service_list(swarm)
        kill_task(swarm)
        check_logs(swarm)
        check_image(swarm)
        update_service(swarm)
        roll_back_service(swarm)
    finally:
        swarm.cluster.run("service", "rm", NAME)


def check_leader(swarm: Swarm) -> None:
    rows = swarm.cluster.skep("node", "ls").splitlines()
    assert re.search(r"\bReady +Active +Leader\b", "\n".join(rows[1:]))


def create_service(swarm: Swarm) -> None:
    result = swarm.cluster.run(
        *("service", "create", "--name", NAME, "--replicas", "1"),
        *("--stop-grace-period", "1s", "--restart-delay", "0s"),
        *("--update-monitor", "200ms", "--rollback-monitor", "200ms", *swarm.first),
    )
    assert result.returncode == 0, result.stderr
    assert re.search(rf"verify: service {NAME} converged", result.stderr, re.IGNORECASE)


def check_service_list(swarm: Swarm) -> None:
    (row,) = (
        line for line in swarm.cluster.skep("service", "ls").splitlines() if f" {NAME} " in line
    )
    assert re.search(rf"{NAME} +replicated +1/1 +{IMAGE}:1\.0", row)
    (task,) = task_rows(swarm)
    assert re.search(rf"^{ID} +{NAME}\.1 +{IMAGE}:1\.0 +w\d +Running +Running .* ago", task)


def kill_task(swarm: Swarm) -> None:
    (victim,) = swarm.cluster.running(NAME)
    swarm.kill(victim)
    eventually(
        lambda: [task["id"] for task in swarm.cluster.running(NAME)] not in ([], [victim["id"]]),
        REPLACED_S,
        "the task is replaced",
    )
    new, old = task_rows(swarm)
    assert re.search(rf"^{ID} +{NAME}\.1 +{IMAGE}:1\.0 +w\d +Running +Running", new)
    assert re.search(
        rf"^{victim['id'][:12]} +\\_ {NAME}\.1 +{IMAGE}:1\.0 +w\d +Shutdown +Failed .* ago .*"
        r"task: non-zero exit \(137\)",
        old,
    )


def check_logs(swarm: Swarm) -> None:
    lines = eventually(lambda: check_log_window(swarm), REPLACED_S, "older lines")
    new, killed = (task["id"][:12] for task in swarm.cluster.tasks(NAME))
    assert {line["task"] for line in lines} == ({new, killed} if swarm.is_output_kept else {new})
    nodes = {task["id"][:12]: task["node"] for task in swarm.cluster.tasks(NAME)}
    assert all(nodes[line["task"]] == line["node"] for line in lines)


def check_log_window(swarm: Swarm) -> list[dict[str, str]]:
    """Check that `--since` excludes older lines and return all lines, or [] if none are old
    enough.
    """
    everything = logs(swarm)
    requested_at = time.time()
    recent = logs(swarm, "--since", f"{WINDOW_S:g}s")
    oldest_s, newest_s = (timestamp_s(everything[index]) for index in (0, -1))
    if newest_s - oldest_s < WINDOW_S + SLACK_S:
        return []
    assert recent
    assert requested_at - WINDOW_S - 0.001 <= timestamp_s(recent[0])
    assert timestamp_s(recent[0]) <= requested_at - WINDOW_S + SLACK_S
    return everything


def check_image(swarm: Swarm) -> None:
    field = "{{.Spec.TaskTemplate.ContainerSpec.Image}}"
    assert swarm.cluster.skep("service", "inspect", NAME, "-f", field).startswith(f"{IMAGE}:1.0")


def update_service(swarm: Swarm) -> None:
    result = swarm.cluster.run("service", "update", *swarm.second, NAME)
    assert result.returncode == 0, result.stderr
    assert re.search(rf"verify: service {NAME} converged", result.stderr, re.IGNORECASE)
    new, old, killed = task_rows(swarm)
    assert re.search(rf" {NAME}\.1 +{IMAGE}:2\.0 +w\d +Running +Running", new)
    assert re.search(rf" \\_ {NAME}\.1 +{IMAGE}:1\.0 +w\d +Shutdown +Shutdown", old)
    assert re.search(rf" \\_ {NAME}\.1 +{IMAGE}:1\.0 +w\d +Shutdown +Failed", killed)
    eventually(lambda: versions(logs(swarm, "--since", "20s"))[-1:] == ["2.0"], REPLACED_S, "2.0")


def roll_back_service(swarm: Swarm) -> None:
    result = swarm.cluster.run("service", "update", "--rollback", NAME)
    assert result.returncode == 0, result.stderr
    assert "rollback: manually requested rollback" in result.stderr
    assert re.search(rf"verify: service {NAME} converged", result.stderr, re.IGNORECASE)
    images = [re.search(rf"{IMAGE}:(\S+)", row) for row in task_rows(swarm)]
    assert [match and match.group(1) for match in images] == ["1.0", "2.0", "1.0", "1.0"]
    is_rolled_back = eventually(
        lambda: ends_with(versions(logs(swarm, "--since", "25s")), ["2.0", "1.0"]),
        REPLACED_S,
        "logs of both versions",
    )
    assert is_rolled_back


# ------------------------------------------------------------------------------- helpers


def task_rows(swarm: Swarm) -> list[str]:
    """Return the rows of `skep service ps`."""
    return swarm.cluster.skep("service", "ps", NAME).splitlines()[1:]


def logs(swarm: Swarm, *flags: str) -> list[dict[str, str]]:
    """Return the parsed output of `skep service logs`, asserting that every line has a prefix."""
    lines = []
    for line in swarm.cluster.skep("service", "logs", "--timestamps", *flags, NAME).splitlines():
        match = LINE.fullmatch(line)
        assert match, line
        lines.append(match.groupdict())
    return lines


def timestamp_s(line: dict[str, str]) -> float:
    """Return the timestamp of a log line, in seconds."""
    at = re.sub(r"(\.\d{6})\d*", r"\1", line["at"].removesuffix("Z"))
    return datetime.fromisoformat(at).replace(tzinfo=UTC).timestamp()


def versions(lines: list[dict[str, str]]) -> list[str]:
    """Return the sequence of versions in the log lines, without consecutive duplicates."""
    sequence: list[str] = []
    for line in lines:
        if sequence[-1:] != [line["version"]]:
            sequence.append(line["version"])
    return sequence


def ends_with(items: list[Any], suffix: list[Any]) -> bool:
    return items[-len(suffix) :] == suffix
