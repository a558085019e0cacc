"""Tests of image distribution between every pair of engine kinds.

Images are built and pushed by `skep deploy`, or copied between nodes while their registry is down.
"""

from __future__ import annotations

import random
from itertools import count

import pytest

from skep.localcluster.namespaces import HOST_NUMBER
from tests.engines.machines import WITHIN_S, MixedCluster
from tests.support.dockerd import Dockerd
from tests.support.engines import KINDS
from tests.support.images import make_image
from tests.support.registry import Registry, served

pytestmark = pytest.mark.parametrize("target", [kind.name for kind in KINDS])
releases = count(1)


def test_built_image_runs(machines: MixedCluster, source: Dockerd, target: str) -> None:
    node, page = machines.node(target), f"release {next(releases)}"
    assert machines.release(page, source, node) == page
    assert {row["node"] for row in machines.cluster.running("shop_web")} == {node}


def test_registry_image_is_shared_between_nodes(
    machines: MixedCluster, source: Dockerd, target: str
) -> None:
    cluster, node = machines.cluster, machines.node(target)
    network, _, _ = cluster.nodes()[0]["address"].rpartition(".")
    image = make_image({"data": random.Random(next(releases)).randbytes(1000)})
    first, second = (f"node.hostname=={hostname}" for hostname in (machines.last, node))
    create = ("service", "create", "--name", "late", "--constraint", first)
    run = ("--stop-grace-period", "0s", "--", "sleep", "10000")
    update = ("service", "update", "late", "--constraint-rm", first, "--constraint-add", second)
    try:
        with served(Registry(host=f"{network}.{HOST_NUMBER}")) as registry:
            name = registry.put("team/late", "1", image)
            cluster.skep(*create, *run[:2], name, *run[2:], within_s=WITHIN_S)
        cluster.skep(*update, within_s=WITHIN_S)
        assert {row["node"] for row in cluster.running("late")} == {node}
    finally:
        cluster.skep("service", "rm", "late", within_s=WITHIN_S)
