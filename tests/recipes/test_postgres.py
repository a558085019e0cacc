"""examples/clustered/postgres."""

from __future__ import annotations

import pytest

from tests.recipes import postgres
from tests.recipes.deployment import Deployment
from tests.recipes.scenarios import ScenariosWithPowerCut
from tests.recipes.writer import ClientError

RECIPE = postgres.RECIPE


class TestPostgres(ScenariosWithPowerCut):
    """Patroni and its etcd cluster, with a client that connects to `leader.pg`."""

    def test_only_members_may_control_patroni(self, deployment: Deployment) -> None:
        with pytest.raises(ClientError, match="403"):
            deployment.writer.call("reload")

    def test_switchover(self, deployment: Deployment) -> None:
        timeline = deployment.ask("get_timeline")
        postgres.switch_over(deployment)
        deployment.check_recovered()
        assert deployment.ask("get_timeline") == timeline + 1
        assert "Leader" in deployment.project.skep("exec", "postgres_pg.1", "patronictl", "list")

    def test_update_changes_the_leader_once(self, deployment: Deployment) -> None:
        """This leaves etcd alone, because stopping its members can restart the primary."""
        timeline = deployment.ask("get_timeline")
        deployment.change("pg")
        deployment.deploy()
        deployment.check_recovered()
        assert deployment.ask("get_timeline") == timeline + 1

    def test_member_recovers_from_failed_rewind(self, deployment: Deployment) -> None:
        """An unreadable file in pg_wal aborts pg_rewind midway. A base backup skips that file."""
        skep, lost = deployment.project.skep, deployment.find_leader_node()
        path = "/var/lib/postgresql/data/pgdata/pg_wal/unreadable"
        with deployment.lose(lost):
            deployment.wait_for_status(lost, "down")
            deployment.check_writes()
            primary = deployment.ask("find_leader").replace("pg-", "postgres_pg.")
            skep("exec", primary, "install", "--mode=0", "/patroni.yaml", path)
        try:
            deployment.check_recovered()
        finally:
            skep("exec", primary, "rm", path)
        logs = skep("service", "logs", "postgres_pg")
        assert 'could not open file "pg_wal/unreadable"' in logs
