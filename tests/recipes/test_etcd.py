"""examples/clustered/etcd."""

from __future__ import annotations

from tests.recipes import etcd
from tests.recipes.scenarios import ScenariosWithPowerCut

RECIPE = etcd.RECIPE


class TestEtcd(ScenariosWithPowerCut):
    """Three members, with a client that connects to the virtual IP."""
