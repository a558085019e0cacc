"""Lifecycle hooks of process tasks: their order, failures, and agent restarts."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.local_cluster import LocalCluster, eventually

WITHIN_S = 60.0
ROLLED_BACK = 6
# The main command and each hook append their name to one file.
STACK = """
services:
  web:
    command: [sh, -c, "echo program $$RELEASE >>{log}; exec sleep 1000"]
    environment: {{RELEASE: "{release}"}}
    scale: {replicas}
    stop_grace_period: 5s
    pre_start:
      - command: [sh, -c, "echo migrate $$RELEASE >>{log}"]
      - {{command: [sh, -c, "echo place $$RELEASE >>{log}"], per_replica: true}}
    post_start:
      - command: [sh, -c, "{after}"]
    pre_stop:
      - command: [sh, -c, "echo leave $$RELEASE >>{log}; exit 3"]
"""
Deploy = Callable[..., int]


@pytest.fixture
def log(tmp_path: Path) -> Path:
    return tmp_path / "log"


@pytest.fixture
def deploy(cluster: LocalCluster, tmp_path: Path, log: Path) -> Iterator[Deploy]:
    def run(release: int, replicas: int = 1, after: str = "") -> int:
        after = after or f"echo ready $$RELEASE >>{log}"
        text = STACK.format(log=log, release=release, replicas=replicas, after=after)
        (tmp_path / "stack.yaml").write_text(text)
        command = ("stack", "deploy", "-c", str(tmp_path / "stack.yaml"), "hooked")
        result = cluster.run(*command, within_s=240.0)
        run.said = result.stdout + result.stderr  # type: ignore[attr-defined]
        return result.returncode

    yield run
    cluster.run("stack", "rm", "hooked")


def test_hooks_run_in_order(cluster: LocalCluster, log: Path, deploy: Deploy) -> None:
    def written() -> list[str]:
        lines = log.read_text().splitlines()
        log.write_text("")
        return lines

    # The main command and its post_start hook run concurrently.
    assert deploy(1) == 0
    entries = written()
    assert (entries[:2], {*entries[2:]}) == (["migrate 1", "place 1"], {"program 1", "ready 1"})
    assert deploy(1, replicas=2) == 0
    entries = written()
    assert (entries[0], {*entries[1:]}) == ("place 1", {"program 1", "ready 1"})
    assert deploy(2, replicas=1) == 0
    entries = written()
    assert entries[0] == "migrate 2"
    assert sorted(entries[1:]) == sorted(
        ["leave 1", "leave 1", *(f"{name} 2" for name in ("place", "program", "ready"))]
    )
    # A failed pre_stop hook is only a warning, and the task still stops.
    [ended] = [row for row in cluster.rows("service", "ps", "hooked_web") if row["error"]]
    assert "pre_stop" in ended["error"]
    assert ended["error"].endswith("failed: exit code 3")
    assert ended["state"] == "shutdown"


def test_service_update_runs_migration_first(
    cluster: LocalCluster, log: Path, deploy: Deploy
) -> None:
    assert deploy(1) == 0
    log.write_text("")
    cluster.skep("service", "update", "hooked_web", "--env-add", "RELEASE=2", within_s=240.0)
    lines = log.read_text().splitlines()
    assert (lines[0], lines.count("migrate 2"), lines.count("ready 2")) == ("migrate 2", 1, 1)
    assert cluster.sdk.stacks.get("hooked").revision == 2


def test_failed_hook_fails_the_update(cluster: LocalCluster, log: Path, deploy: Deploy) -> None:
    assert deploy(1) == 0
    assert deploy(2, after="echo no route to db; exit 5") == ROLLED_BACK
    assert "exit code 5: no route to db" in deploy.said  # type: ignore[attr-defined]


def test_a_hook_outlives_the_agent(cluster: LocalCluster, log: Path, deploy: Deploy) -> None:
    """The hook also runs only once."""
    gate = log.with_name("gate")
    after = f"echo begin >>{log}; until [ -e {gate} ]; do sleep 0.1; done; echo end >>{log}"
    with ThreadPoolExecutor(1) as pool:
        deploying = pool.submit(deploy, 1, after=after)
        eventually(
            lambda: log.exists() and "begin" in log.read_text(), WITHIN_S, "the hook has started"
        )
        [task] = cluster.tasks("hooked_web")
        agent = f"{task['node']}.agent"
        cluster.kill(agent)
        cluster.start(agent)
        gate.touch()
        assert deploying.result() == 0
    lines = log.read_text().splitlines()
    # The main command and the hook run concurrently.
    assert (lines[:2], lines[-1]) == (["migrate 1", "place 1"], "end")
    assert sorted(lines[2:-1]) == ["begin", "program 1"]
    [task] = cluster.tasks("hooked_web")
    assert task["state"] == "running"
