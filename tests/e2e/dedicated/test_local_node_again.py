"""Removing and re-adding a node of a local cluster that uses the kernel data plane."""

from __future__ import annotations

import random
import socket
from pathlib import Path

from skep.discovery.local import core
from skep.localcluster import namespaces
from skep.runtime.env import RandomIds
from tests.support.netns import needs_namespaces, run_in

pytestmark = [needs_namespaces()]

# Real clusters use blocks that are multiples of 32.
BLOCK = 9
PORT = 7410
# Much shorter than the lifetime of the kernel's neighbor entries.
CONNECT_S = 3.0


def test_recreated_node_is_reachable_immediately() -> None:
    options = core.ClusterOptions(managers=2, workers=0, plane=core.Plane.KERNEL)
    cluster = core.plan_cluster("demo", options, BLOCK, RandomIds(random.Random("x")))
    first, second = cluster.nodes

    def path(node: core.LocalNode) -> Path:
        return namespaces.NETNS_DIR / cluster.namespace(node)

    def connect() -> None:
        address = cluster.host(first), PORT
        with run_in(path(first), socket.create_server, address):
            run_in(path(second), socket.create_connection, address, CONNECT_S).close()

    try:
        namespaces.create(cluster, print)
        connect()
        namespaces.remove_node(cluster, first)
        namespaces.create(cluster, print)
        connect()
    finally:
        namespaces.remove(cluster)
