"""examples/clustered/postgres."""

from __future__ import annotations

from tests.recipes import postgres
from tests.recipes.deployment import Deployment
from tests.recipes.scenarios import ScenariosWithPowerCut

RECIPE = postgres.RECIPE


class TestPostgres(ScenariosWithPowerCut):
    """Patroni and its etcd cluster, with a client that connects to `leader.pg`."""

    def test_switchover(self, deployment: Deployment) -> None:
        timeline = deployment.ask("get_timeline")
        postgres.switch_over(deployment)
        deployment.check_recovered()
        assert deployment.ask("get_timeline") == timeline + 1

    def test_rolling_update(self, deployment: Deployment) -> None:
        timeline = deployment.ask("get_timeline")
        super().test_rolling_update(deployment)
        assert deployment.ask("get_timeline") == timeline + 1, "the leader must change once"
