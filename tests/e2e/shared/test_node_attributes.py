"""The network attributes that nodes report, and safeguards for cleaning up a node."""

from __future__ import annotations

import json

from tests.support.local_cluster import LocalCluster


def test_encrypted_network_is_rejected_if_no_node_supports_it(
    cluster: LocalCluster,
) -> None:
    for name in ("w1", "w2", "w3"):
        [node] = json.loads(cluster.skep("node", "inspect", name))
        notes = node["description"]["attributes"]
        assert notes["network.encryption"] == "none"
        assert notes["network.encryption.reason"]
        assert "doesn't isolate networks" in notes["network.plane"]
    rejected = cluster.run("network", "create", "secret", "--opt=encrypted")
    assert rejected.returncode != 0
    assert "no node supports encryption" in rejected.stderr


def test_node_in_use_is_not_cleaned_up(cluster: LocalCluster) -> None:
    # Other tests remove nodes, so some may have no task.
    used = str(cluster.running()[0]["node"])
    try:
        rejected = cluster.run("local", "stop", "--prune", f"{used}.netproxy")
        assert rejected.returncode == 5
        assert "tasks are still running on this node" in rejected.stderr
    finally:
        cluster.start(f"{used}.netproxy")
