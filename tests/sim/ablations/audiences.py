"""Ablations of the rules for who receives a change to the endpoints, and who is awaited."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Iterable

import pytest

from skep.domain.base import NetworkId, NodeId, replace
from skep.domain.messages.endpoints import EndpointChanges, LostNodes
from skep.manager.orchestration.dispatcher.core import netproxies
from skep.manager.orchestration.endpoints.core.feed import Audience, EndpointFeed
from skep.manager.orchestration.endpoints.core.node_view import NodeNetworks, Scope
from skep.worker.core import stopping
from tests.sim.ablations.ablation import Ablation


def _await_everyone(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(EndpointFeed, "is_in_audience", lambda *_: True)


def _leave_out(**without: bool) -> Callable[[pytest.MonkeyPatch], None]:
    def remove(patch: pytest.MonkeyPatch) -> None:
        add_scope = EndpointFeed._add_scope

        def add_less(self: EndpointFeed, audience: Audience, scope: Scope) -> None:
            add_scope(self, audience, dataclasses.replace(scope, **without))  # type: ignore[arg-type]

        patch.setattr(EndpointFeed, "_add_scope", add_less)

    return remove


def _forget_former_members(patch: pytest.MonkeyPatch) -> None:
    def is_member(self: NodeNetworks, node: NodeId, networks: Iterable[NetworkId], _: int) -> bool:
        return not self.for_node(node).isdisjoint(networks)

    patch.setattr(NodeNetworks, "has_used", is_member)


def _await_late_nodes(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(netproxies, "LATE_S", math.inf)


def _shorten(module: object, name: str) -> Callable[[pytest.MonkeyPatch], None]:
    return lambda patch: patch.setattr(module, name, 5.0)


def _ignore_removed_tasks(patch: pytest.MonkeyPatch) -> None:
    apply_to = EndpointChanges.apply_to
    patch.setattr(
        EndpointChanges, "apply_to", lambda self, old: apply_to(replace(self, removed=()), old)
    )


def _ignore_returned_nodes(patch: pytest.MonkeyPatch) -> None:
    apply_to = LostNodes.apply_to
    patch.setattr(
        LostNodes, "apply_to", lambda self, old: apply_to(replace(self, returned=()), old)
    )


_EARLY, _IN_USE = ("the drain ended early",), ("signaled while in use",)
AUDIENCES = {
    name: Ablation(remove, "audiences", range(6), words)
    for name, remove, words in (
        ("only the audience is awaited", _await_everyone, ("outside the audience",)),
        ("routers are in the audience", _leave_out(is_routed=False), _EARLY),
        ("every node is in the audience of a port", _leave_out(is_public=False), _EARLY),
        ("a late node does not block convergence", _await_late_nodes, ("not converged",)),
        ("a removed task leaves the node's view", _ignore_removed_tasks, ("services differ",)),
        ("a returned node leaves the lost nodes", _ignore_returned_nodes, ("lost nodes differ",)),
        ("a task outlasts a hung manager", _shorten(stopping, "DRAIN_DEADLINE_S"), _IN_USE),
        (
            "the leader awaits a hung manager's nodes",
            _shorten(netproxies, "SILENT_GRACE_S"),
            _IN_USE,
        ),
        ("former members are awaited", _forget_former_members, _EARLY),
    )
}
