"""PostgreSQL loses no acknowledged commit, however its task is replaced."""

from __future__ import annotations

import os
from random import Random

import pytest

from tests.durability import operations
from tests.durability.cluster import Cluster

OPERATION_COUNT = 30


@pytest.mark.timeout(2 * 3600)
def test_random_operations_lose_no_commit(cluster: Cluster) -> None:
    seed = int(os.environ["SKEP_TEST_DURABILITY"])
    random = Random(seed)
    for number, operation in enumerate(operations.plan(random, OPERATION_COUNT), 1):
        cluster.log(f"===== seed {seed}, operation {number}: {operation.__name__}")
        operation(cluster, random)
        cluster.verify()
    client = cluster.client
    cluster.log(f"{client.total} commits; {client.forgotten} were newer than a restored backup")
