"""Operator-configured address pools."""

from __future__ import annotations

import subprocess
from pathlib import Path

from skep.domain.spec.service import NetworkSpec
from tests.support.local_cluster import eventually
from tests.support.lone_manager import command, lone_manager, write_config

SETTLED_S = 30.0


def test_networks_are_allocated_from_configured_pools(tmp_path: Path) -> None:
    config = write_config(tmp_path, address_pools=["172.20.0.0/16"], subnet_prefix=26)
    with lone_manager(config) as sdk:
        sdk.networks.create(NetworkSpec(name="a"))

        def subnets() -> dict[str, str]:
            return {view.network.name: view.network.subnet for view in sdk.networks.list()}

        eventually(lambda: all(subnets().values()), SETTLED_S, "subnets are allocated")
        assert subnets()["a"].startswith("172.20.")
        assert subnets()["a"].endswith("/26")
        assert subnets()["ingress"].startswith("172.20.")


def test_invalid_pool_is_rejected_at_startup(tmp_path: Path) -> None:
    config = write_config(tmp_path, address_pools=["10.0.0.0/33"])
    result = subprocess.run(
        command(config), capture_output=True, text=True, timeout=60, check=False
    )
    assert result.returncode == 2
    assert result.stderr.startswith(f"skep-manager: {config}: address_pools[0]: ")
