"""Ablations of the safeguards against managers that were reverted to a snapshot."""

from __future__ import annotations

import pytest

from skep.domain.base import replace
from skep.domain.rows.positions import StatePosition
from skep.manager.database.store.store import Store
from skep.manager.orchestration.dispatcher.census import Census
from skep.manager.orchestration.dispatcher.core.dependencies import Dependencies
from skep.manager.orchestration.endpoints.core.reverts import RevertGuard
from skep.manager.orchestration.ledger import reports
from skep.manager.orchestration.services import ahead
from skep.manager.workloads.stacks.core.releases import dependencies
from tests.sim.ablations.ablation import Ablation


def _compare_only_versions(patch: pytest.MonkeyPatch) -> None:
    def contains(self: Store, position: StatePosition) -> bool:
        return position.version <= self.version

    patch.setattr(Store, "contains", contains)


def _serve_netproxies(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RevertGuard, "check_not_ahead", lambda *_: None)


def _hold_nothing(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ahead, "sync_holds", lambda *_: None)


def _do_not_wait_for_nodes(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Census, "awaits_nodes", lambda _: False)


def _wait_for_dependencies(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(dependencies, "is_release_ahead", lambda *_: False)


def _trust_every_writer(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(reports, "_is_known", lambda *_: True)


def _ignore_survivors(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(reports, "find_survivor", lambda *_: None)


def _send_claimed_specs(patch: pytest.MonkeyPatch) -> None:
    read = Dependencies.assignment
    patch.setattr(
        Dependencies, "assignment", lambda self, task: read(self, replace(task, is_reported=False))
    )


_REPLACED = ("has started a replacement",)

REVERTS = {
    "a copy of an unknown release needs a decision": Ablation(
        _trust_every_writer, "survivors", range(1), ("was downgraded",)
    ),
    "a restored cluster uses surviving copies": Ablation(
        _ignore_survivors, "survivors", range(1), ("are running",)
    ),
    "positions are compared by lineage": Ablation(
        _compare_only_versions, "reverted", range(1), ("has changed the tasks",)
    ),
    "a node that is ahead keeps its endpoints": Ablation(
        _serve_netproxies, "reverted", range(1), ("has withdrawn the endpoints",)
    ),
    "a node that is ahead holds its slots": Ablation(
        _hold_nothing, "reverted-with-agent", range(1), _REPLACED
    ),
    "a leader waits for its nodes after a cold start": Ablation(
        _do_not_wait_for_nodes, "reverted-with-agent", range(1), _REPLACED
    ),
    "a claimed task is stopped without its spec": Ablation(
        _send_claimed_specs, "false-claim", range(1), ("has received the spec",)
    ),
    "a release that is ahead is applied at once": Ablation(
        _wait_for_dependencies, "reverted", range(1), ("app on w1 would be changed",)
    ),
}
