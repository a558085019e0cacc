"""Ablations of deploys from Git."""

from __future__ import annotations

import itertools

import pytest

from skep.domain.rows.updates import RevisionOutcome
from skep.manager.cluster.leader.client import LeaderClient
from skep.manager.controllers.git import actor
from skep.manager.controllers.git.core import schedule
from skep.manager.database.store.core import authors
from skep.manager.workloads.stacks.core.following import status, writes
from tests.sim.ablations.ablation import Ablation


def _deploy_every_commit(patch: pytest.MonkeyPatch) -> None:
    numbers = itertools.count()
    patch.setattr(actor, "compute_digest", lambda _: b"%d" % next(numbers))


def _forget_attempts(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(writes, "_record_step", lambda *_: None)


def _ignore_manual_deploys(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(writes, "_pause", lambda *_: [])


def _assume_success(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(status, "find_outcome", lambda *_: RevisionOutcome.CURRENT)


def _rely_on_webhooks(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(schedule, "_wait_for_turn", lambda *_: 1e9)


def _trust_the_database(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LeaderClient, "awaits_nodes", lambda _: False)


def _ignore_nodes_ahead(patch: pytest.MonkeyPatch) -> None:
    for module in (status, writes):
        patch.setattr(module, "is_awaiting_resume", lambda _: False)


def _keep_grants(patch: pytest.MonkeyPatch) -> None:
    for module in (actor, status, writes):
        patch.setattr(module, "is_granted", lambda *_: True)
    patch.setattr(authors, "find_user", authors.find_account)


_RESUMED = ("before the cluster is resumed",)

GIT = {
    "the leader polls without a webhook": Ablation(
        _rely_on_webhooks, "git", range(3), ("the latest commit is deployed",)
    ),
    "a deploy from Git records its attempt": Ablation(
        _forget_attempts, "git", range(1), ("the latest commit is deployed", "released again")
    ),
    "an unrelated commit does not rerun a failed release": Ablation(
        _deploy_every_commit, "git", range(3), ("released again",)
    ),
    "a manual deploy pauses following": Ablation(
        _ignore_manual_deploys, "git", range(3), ("following is paused", "is not running")
    ),
    "a rolled-back commit is not a success": Ablation(
        _assume_success, "git", range(3), ("is not running",)
    ),
    "a grant ends with its user": Ablation(
        _keep_grants, "git-after-removal", range(1), ("following is paused",)
    ),
    "following waits for the nodes after a cold start": Ablation(
        _trust_the_database, "git-after-revert", range(3), _RESUMED
    ),
    "following waits while nodes are ahead": Ablation(
        _ignore_nodes_ahead, "git-after-revert", range(1), _RESUMED
    ),
}
