"""examples/clustered/etcd."""

from __future__ import annotations

import pytest

from tests.recipes import etcd
from tests.recipes.deployment import Deployment
from tests.recipes.scenarios import ScenariosWithPowerCut

pytestmark = pytest.mark.smoke


RECIPE = etcd.RECIPE


class TestEtcd(ScenariosWithPowerCut):
    """Three members, with a client that connects to the virtual IP."""

    def test_etcdctl(self, deployment: Deployment) -> None:
        command = ("etcdctl", "endpoint", "status", "--cluster")
        output = deployment.project.skep("exec", "etcd_etcd.1", *command)
        assert output.count(":2379") == RECIPE.size, output
