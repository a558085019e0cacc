"""examples/clustered/valkey-cluster."""

from __future__ import annotations

from tests.recipes.broker_images import build_valkey
from tests.recipes.crashes import kill_members
from tests.recipes.deployment import Deployment, Recipe
from tests.recipes.scenarios import ScenariosWithPowerCut
from tests.recipes.writer import PASSWORD

RECIPE = Recipe(
    "valkey-cluster",
    services=("valkey",),
    build_images=build_valkey,
    client="valkey_cluster",
    libraries=("valkey==6.2.0",),
    files={".env": f"VALKEY_PASSWORD={PASSWORD}\n"},
)


class TestValkeyCluster(ScenariosWithPowerCut):
    """Three shards, each with a server in every member."""

    def test_primary_loses_its_volume(self, deployment: Deployment) -> None:
        primary = deployment.ask("find_leader")
        kill_members(deployment, [primary], erase=primary)
        deployment.check_recovered()
