"""examples/clustered/galera."""

from __future__ import annotations

from tests.recipes.broker_images import build_mariadb
from tests.recipes.crashes import kill_members
from tests.recipes.deployment import Deployment, Recipe
from tests.recipes.scenarios import ScenariosWithPowerCut
from tests.recipes.writer import PASSWORD

RECIPE = Recipe(
    "galera",
    services=("galera",),
    build_images=build_mariadb,
    client="galera",
    libraries=("pymysql==1.2.4",),
    files={".env": f"MARIADB_PASSWORD={PASSWORD}\nMARIADB_ROOT_PASSWORD=root-{PASSWORD}\n"},
)


class TestGalera(ScenariosWithPowerCut):
    """Three members, with a client that connects to the virtual IP."""

    def test_majority_killed(self, deployment: Deployment) -> None:
        kill_members(deployment, ["galera-1", "galera-2"])
        deployment.check_recovered()

    def test_all_killed_and_first_volume_lost(self, deployment: Deployment) -> None:
        kill_members(deployment, ["galera-1", "galera-2", "galera-3"], erase="galera-1")
        deployment.check_recovered()
