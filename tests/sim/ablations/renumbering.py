"""Ablations of changes to the ingress subnet and the MTU of a mesh."""

from __future__ import annotations

import pytest

from skep.domain.base import replace
from skep.machine import pools
from skep.manager.orchestration.allocator import actor
from skep.manager.orchestration.allocator.core import ingress
from skep.manager.orchestration.endpoints.core.feed import EndpointFeed
from skep.manager.workloads.nodes.core import cluster
from skep.netproxy.network import node
from tests.sim.ablations.ablation import Ablation


def _ignore_conflicts_at_join(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(pools, "describe_overlaps", lambda subnet, used: "")


def _ignore_routes(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ingress, "list_taken_ranges", ingress.list_cluster_ranges)


def _ignore_interfaces(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(cluster, "_check_mesh_mtu", lambda *_: None)


def _keep_allocations(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(actor, "iter_moves", lambda _, row, hosts: [replace(row, is_renumbering=False)])


def _keep_links(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(node, "iter_renumbered", lambda tasks, snapshot: ())


def _keep_mtu(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(EndpointFeed, "_update_ingress", lambda self, view: False)


RENUMBERING = {
    name: Ablation(remove, "renumbering", range(1), (symptom,))
    for name, remove, symptom in (
        ("a conflicting machine cannot join", _ignore_conflicts_at_join, "may join"),
        ("the ingress subnet avoids every node's routes", _ignore_routes, "/16 was accepted"),
        ("the mesh's MTU fits every node", _ignore_interfaces, "1456 was accepted"),
        ("addresses move with the ingress subnet", _keep_allocations, "not a host address"),
        ("running tasks get their new addresses", _keep_links, "which does not respond"),
        ("a new MTU reaches the nodes", _keep_mtu, "networks differ"),
    )
}
