"""examples/clustered/rabbitmq."""

from __future__ import annotations

from tests.recipes.broker_images import build_rabbitmq
from tests.recipes.crashes import kill_members
from tests.recipes.deployment import Deployment, Recipe
from tests.recipes.scenarios import ScenariosWithPowerCut
from tests.recipes.writer import PASSWORD


def find_queue_leader(deployment: Deployment) -> str:
    command = ("rabbitmqctl", "list_queues", "leader")
    output = deployment.project.skep("exec", "rabbitmq_rabbitmq.1", *command)
    return output.partition("rabbit@")[2].split()[0]


RECIPE = Recipe(
    "rabbitmq",
    services=("rabbitmq",),
    build_images=build_rabbitmq,
    client="rabbitmq",
    find_leader=find_queue_leader,
    libraries=("pika==1.5.2",),
    files={".env": f"RABBITMQ_PASSWORD={PASSWORD}\nRABBITMQ_COOKIE=a-test-cookie\n"},
)


class TestRabbitMQ(ScenariosWithPowerCut):
    """Three members, with a client that connects to the virtual IP."""

    def test_seed_member_loses_its_volume(self, deployment: Deployment) -> None:
        kill_members(deployment, ["rabbitmq-1"], erase="rabbitmq-1")
        deployment.check_recovered()
