"""PostgreSQL loses no acknowledged commit, however its task is replaced."""

from __future__ import annotations

from random import Random

import pytest

from tests.durability import operations
from tests.durability.cluster import LOCAL, STACK, Cluster, DataLossError
from tests.support.settings import SEED


@pytest.mark.timeout(2 * 3600)
def test_random_operations_lose_no_commit(cluster: Cluster) -> None:
    seed = SEED
    random = Random(seed)
    for number, operation in enumerate(operations.plan(random), 1):
        cluster.log(f"===== seed {seed}, operation {number}: {operation.__name__}")
        operation(cluster, random)
        cluster.verify()
    client = cluster.client
    cluster.log(f"{client.total} commits; {client.forgotten} were newer than a restored backup")


def test_lost_commits_are_detected(cluster: Cluster) -> None:
    cluster.skep("stack", "rm", "--volumes", "--yes", STACK)
    # The stack did not create the volume that it adopted.
    cluster.skep("volume", "rm", "--force", cluster.find_volume(LOCAL))
    cluster.deploy()
    with pytest.raises(DataLossError, match=r"local lost \d+ .* anonymous lost \d+ ") as error:
        cluster.verify()
    cluster.log(str(error.value))
