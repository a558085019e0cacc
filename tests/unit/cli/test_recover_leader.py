"""`skep volume recover` after the loss of a machine that had both the leader and the data."""

from __future__ import annotations

from functools import partial
from unittest import mock

import pytest

from skep.domain.base import replace
from skep.manager.operations.restores import jobs
from tests.support.inprocess.restores import STACK, Nodes, get_volume, is_running
from tests.support.inprocess.shell import Shell, succeed
from tests.support.restores import NODE_ATTRIBUTES, add_backup


@pytest.mark.slow
def test_next_leader_recovers_the_data_of_the_dead_leader(shell: Shell) -> None:
    cluster, workers = shell.cluster, ("w1", "w2", "w3")
    cluster.start(managers=3)
    cluster.start_agent("m1")
    for name in workers:
        # Agents send their description again when they register with the next leader.
        agent = cluster.agents.by_name[name]
        attributes = tuple(sorted((*agent.description.attributes, *NODE_ATTRIBUTES)))
        agent.description = replace(agent.description, attributes=attributes)
        succeed(shell, f"node update {name} --availability pause")
    succeed(shell, f"stack deploy shop -c {shell.file(STACK)}")
    for name in workers:
        succeed(shell, f"node update {name} --availability active")
    for name in ("shop_data", "shop_logs"):
        cluster.write(partial(add_backup, name=name, backup_id=name))
    assert cluster.leader.config.node_id == get_volume(shell).ledger.usable[0].node_id == "m1-id"

    cluster.kill_node("m1")
    shell.skep("why service/shop_db")
    assert "skep volume recover shop_db" in shell.out
    nodes = Nodes()
    with mock.patch.object(jobs, "run_job", nodes.run_job):
        succeed(shell, "volume recover shop_db --latest -y")

    assert nodes.actions == ["stage", "stage", "swap", "swap", "commit", "commit"]
    cluster.wait_until(lambda: is_running(shell, "shop_web"))
    volume = get_volume(shell)
    assert cluster.task("shop_db.1").node_id == volume.ledger.usable[0].node_id != "m1-id"
    assert [copy.node_id for copy in volume.ledger.old_copies] == ["m1-id"]
