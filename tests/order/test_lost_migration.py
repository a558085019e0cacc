"""If a node fails during a migration, the next attempt starts only after the first has stopped."""

from __future__ import annotations

import itertools
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from skep.cli.errors import Exit
from skep.domain.rows.states import TaskState
from tests.order.plays import NAME
from tests.support.commands import Commands
from tests.support.local_cluster import LocalCluster, eventually

# The first attempt never exits by itself; the second one does.
STACK = """
services:
  app:
    x-engine: process
    command: sleep 100000
    environment: {{V: "${{V}}"}}
    depends_on: {{migrate: {{condition: service_completed_successfully}}}}
  migrate:
    x-engine: process
    environment: {{V: "${{V}}"}}
    stop_grace_period: 1s
    x-on-disconnect: stop-after 10s
    command: >-
      sh -c 'n=0; last=-1; [ -e {directory}/lost ] && last=50;
      until [ $$V = 1 ] || [ $$n = $$last ]; do
      echo $$SKEP_TASK_ID >>{directory}/alive; n=$$((n + 1)); sleep 0.1; done'
"""
WITHIN_S = 180.0


@pytest.mark.parametrize("engine", ["process"], indirect=True)
def test_migration_attempts_never_overlap(cluster: LocalCluster, tmp_path: Path) -> None:
    file = tmp_path / "compose.yaml"
    file.write_text(STACK.format(directory=tmp_path))

    def deploy(version: int) -> tuple[int, str]:
        commands = Commands({**cluster.environ, "V": str(version)})
        result = commands.run("stack", "deploy", "-q", "-c", str(file), NAME, within_s=WITHIN_S)
        return result.returncode, result.stderr

    def node_of_migration() -> str:
        tasks = cluster.sdk.tasks.list(service=f"{NAME}_migrate")
        running = [task.node_id for task in tasks if task.status.state is TaskState.RUNNING]
        names = {node.id: node.name for node in cluster.sdk.nodes.list()}
        return names[running[0]] if running and running[0] else ""

    lost = ""
    try:
        code, stderr = deploy(1)
        assert code == Exit.OK, stderr
        with ThreadPoolExecutor(1) as pool:
            second = pool.submit(deploy, 2)
            lost = eventually(node_of_migration, WITHIN_S, "a migration")
            cluster.kill(lost)
            (tmp_path / "lost").touch()
            code, stderr = second.result()
        assert code == Exit.OK, stderr
        attempts = [task for task, _ in itertools.groupby((tmp_path / "alive").read_text().split())]
        assert len(attempts) == len(set(attempts)) == 2, "two attempts ran at the same time"
    finally:
        if lost:
            cluster.start(lost)
        cluster.skep("stack", "rm", NAME, within_s=WITHIN_S)
