"""examples/clustered/opensearch."""

from __future__ import annotations

from tests.recipes.broker_images import build_opensearch
from tests.recipes.deployment import Deployment, Recipe
from tests.recipes.scenarios import ScenariosWithPowerCut

RECIPE = Recipe(
    "opensearch",
    services=("search",),
    build_images=build_opensearch,
    client="opensearch",
    files={".env": "OPENSEARCH_HEAP=256m\n"},
)


class TestOpenSearch(ScenariosWithPowerCut):
    """Three members, with a client that connects to the virtual IP."""

    def test_rolling_update(self, deployment: Deployment) -> None:
        deployment.ask("pop_colors", until=lambda colors: colors == ["green"])
        super().test_rolling_update(deployment)
        assert deployment.ask("pop_colors") == ["green", "yellow"]

    def test_drain_waits_while_the_cluster_is_yellow(self, deployment: Deployment) -> None:
        node = deployment.nodes[0]
        deployment.ask("set_replicas", 3)
        try:
            deployment.set_availability(node, "drain")
            deployment.wait_for_diagnosis("its safe-to-stop check is failing")
            assert deployment.list_containers(node)
        finally:
            deployment.set_availability(node, "active")
            deployment.ask("set_replicas", 1)
        deployment.check_recovered()
