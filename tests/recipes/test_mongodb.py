"""examples/clustered/mongodb."""

from __future__ import annotations

from tests.recipes.broker_images import build_mongodb
from tests.recipes.crashes import kill_members
from tests.recipes.deployment import Deployment, Recipe
from tests.recipes.scenarios import ScenariosWithPowerCut
from tests.recipes.writer import PASSWORD

RECIPE = Recipe(
    "mongodb",
    services=("mongo",),
    build_images=build_mongodb,
    client="mongodb",
    libraries=("pymongo==4.20.3",),
    files={".env": f"MONGO_PASSWORD={PASSWORD}\nMONGO_KEY=atestkey\n"},
)


class TestMongoDB(ScenariosWithPowerCut):
    """A replica set of three members."""

    def test_drain_waits_for_a_secondary_that_is_behind(self, deployment: Deployment) -> None:
        node, primary = deployment.find_leader_node(), deployment.ask("find_leader")
        behind = min(set(deployment.list_containers().values()) - {primary})
        # After a restart, the primary briefly reports a lag that the members no longer have.
        deployment.ask("measure_lag_s", until=lambda lag_s: lag_s < 3)
        deployment.ask("set_frozen", behind, True)
        try:
            deployment.ask("measure_lag_s", until=lambda lag_s: lag_s > 15)
            deployment.set_availability(node, "drain")
            deployment.wait_for_diagnosis(f"{behind}:27017 is behind")
            assert deployment.list_containers(node)
        finally:
            deployment.set_availability(node, "active")
            deployment.ask("set_frozen", behind, False)
        deployment.check_recovered()

    def test_first_member_loses_its_volume(self, deployment: Deployment) -> None:
        kill_members(deployment, ["mongo-1"], erase="mongo-1")
        deployment.check_recovered()
