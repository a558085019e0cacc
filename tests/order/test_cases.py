"""Runs the dependency cases with real processes."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from skep.domain.spec.service import DOCKER
from tests.order.plays import CASES, NAME, PLAYS
from tests.order.processes import Processes
from tests.support.local_cluster import LocalCluster


@pytest.mark.parametrize("name", CASES)
def test_case(name: str, engine: str, cluster: LocalCluster, tmp_path: Path) -> None:
    files = CASES[name]["files"]
    if engine == DOCKER and re.search("post_start|pre_stop", files["compose.yaml"]):
        pytest.skip("other tests cover hooks in containers")
    if engine == DOCKER and name == "g05":
        pytest.skip("a replacement container does not have the file that makes it healthy")
    if engine != DOCKER and "network_mode" in files["compose.yaml"]:
        pytest.skip("processes cannot share namespaces")
    deployer = Processes(cluster, files, tmp_path)
    # The deadline is set under `deploy`, and a service with that key is never a one-shot service.
    deployer.shortens_deadlines = name != "g64b"
    try:
        PLAYS[name](deployer)
    except AssertionError:
        print(deployer.output)
        raise
    finally:
        if any(stack.name == NAME for stack in cluster.sdk.stacks.list()):
            cluster.skep("stack", "rm", NAME)
