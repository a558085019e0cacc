"""Jobs that must never run concurrently, under newer deploys and lost nodes."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support.local_cluster import LocalCluster, eventually, suspended_agent

WITHIN_S = 60.0
# The time for managers to be certain that a task on a suspended node has exited.
CERTAIN_WITHIN_S = 120.0
STACK = """\
name: shop
services:
  migrate:
    command: [sh, -c, '{work}']
    deploy: {{mode: replicated-job, restart_policy: {{condition: none}}}}
    x-on-disconnect: stop-after 5s
"""


@dataclass(frozen=True)
class Migration:
    """A job that records when each version starts and ends, and runs until the test releases it."""

    cluster: LocalCluster
    folder: Path

    def deploy(self, version: int) -> None:
        """Deploy a version of the stack, without waiting for it."""
        work = (
            f'trap "echo killed {version} >>story; exit 1" TERM; echo begin {version} >>story; '
            f"until [ -e enough-{version} ]; do sleep 0.1; done; echo end {version} >>story"
        )
        work = work.replace("story", f"{self.folder}/story")
        work = work.replace("enough-", f"{self.folder}/enough-")
        path = self.folder / "stack.yaml"
        path.write_text(STACK.format(work=work))
        self.cluster.skep("stack", "deploy", "-d", "-c", str(path))

    def finish(self, version: int) -> None:
        """Allow a version to finish."""
        (self.folder / f"enough-{version}").touch()

    def wait_for(self, *story: str) -> None:
        """Wait until exactly these events have been recorded."""
        path = self.folder / "story"

        def has_happened() -> bool:
            events = path.read_text().splitlines() if path.exists() else []
            assert events == list(story[: len(events)])
            return events == list(story)

        eventually(has_happened, CERTAIN_WITHIN_S, f"expected events: {story}")

    def history(self) -> list[str]:
        """Return the state of each run, latest first."""
        return [row["state"] for row in self.cluster.rows("runs", "shop_migrate")]


@pytest.fixture
def migration(cluster: LocalCluster, tmp_path: Path) -> Iterator[Migration]:
    """The stack, which is removed afterward."""
    yield Migration(cluster, tmp_path)
    cluster.skep("stack", "rm", "shop")


def test_newer_deploys_wait_for_a_running_migration(migration: Migration) -> None:
    cluster = migration.cluster
    migration.deploy(1)
    migration.wait_for("begin 1")
    for version in (2, 3, 4):
        migration.deploy(version)
    cluster.skep("service", "update", "-d", "--force", "shop_migrate")
    cluster.skep("run", "-d", "shop_migrate")
    assert migration.history() == ["waiting", "running"]
    diagnosis = cluster.run("why", "shop_migrate").stdout
    assert "run 2 waiting: run 1 has not finished" in diagnosis
    migration.finish(1)
    migration.wait_for("begin 1", "end 1", "begin 4")
    # Follow the advice of `why`.
    migration.deploy(5)
    advice = cluster.run("why", "shop_migrate").stdout.partition("to abort it")[2]
    cluster.skep(*advice.partition("skep ")[2].splitlines()[0].split())
    migration.wait_for("begin 1", "end 1", "begin 4", "killed 4", "begin 5")
    migration.finish(5)
    eventually(lambda: migration.history()[0] == "complete", WITHIN_S, "the last run is complete")


@pytest.mark.host("docker")
def test_updates_through_docker_api_also_wait(migration: Migration) -> None:
    migration.deploy(1)
    migration.wait_for("begin 1")
    home = Path(migration.cluster.environ["SKEP_HOME"])
    socket = next(home.glob("*/nodes/m*/raft/docker.sock"))
    update = ("docker", "-H", f"unix://{socket}", "service", "update")
    subprocess.run((*update, "-d", "--force", "shop_migrate"), check=True, timeout=WITHIN_S)
    assert migration.history() == ["waiting", "running"]
    line = (*update, "--env-add", "A=1", "shop_migrate")
    with subprocess.Popen(line, stdout=subprocess.PIPE, text=True) as waiting:
        migration.finish(1)
        output = waiting.communicate(timeout=WITHIN_S)[0]
    assert (waiting.returncode, "job complete" in output) == (0, True), output
    migration.wait_for("begin 1", "end 1", "begin 1", "end 1")


def test_next_migration_starts_after_run_on_lost_node_is_fenced(migration: Migration) -> None:
    cluster = migration.cluster
    migration.deploy(1)
    migration.wait_for("begin 1")
    # The node reports the task shortly afterward.
    node = str(eventually(lambda: cluster.running("shop_migrate"), WITHIN_S)[0]["node"])
    with suspended_agent(cluster, node):
        migration.deploy(2)
        assert "to be fenced" in cluster.run("why", "shop_migrate").stdout
        # The agent is suspended, so it cannot stop the task itself.
        migration.wait_for("begin 1", "killed 1", "begin 2")
    migration.finish(2)
    migration.wait_for("begin 1", "killed 1", "begin 2", "end 2")
