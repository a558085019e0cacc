"""examples/clustered/valkey-sentinel."""

from __future__ import annotations

from tests.recipes.broker_images import build_valkey
from tests.recipes.crashes import kill_members
from tests.recipes.deployment import Deployment, Recipe
from tests.recipes.scenarios import ScenariosWithPowerCut
from tests.recipes.writer import PASSWORD

RECIPE = Recipe(
    "valkey-sentinel",
    services=("valkey", "sentinel"),
    build_images=build_valkey,
    client="valkey_sentinel",
    libraries=("valkey==6.2.0",),
    files={".env": f"VALKEY_PASSWORD={PASSWORD}\n"},
)


class TestValkeySentinel(ScenariosWithPowerCut):
    """A primary, two replicas and three Sentinels."""

    def test_servers_killed_but_not_sentinels(self, deployment: Deployment) -> None:
        kill_members(deployment, ["valkey-1", "valkey-2", "valkey-3"])
        deployment.check_recovered()

    def test_primary_loses_its_volume(self, deployment: Deployment) -> None:
        primary = deployment.ask("find_leader")
        kill_members(deployment, [primary], erase=primary)
        deployment.check_recovered()
