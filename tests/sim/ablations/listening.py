"""Ablations of the safeguards around tasks without a check."""

from __future__ import annotations

import pytest

from skep.domain.base import SECOND_NS, replace
from skep.domain.rows import objects
from skep.domain.rows.listening import Listening, ListenPolicy
from skep.domain.rows.objects import Task, TaskStatus
from skep.domain.spec.routing import NO_ROUTING
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.orchestrator.core import eviction, reconcile
from skep.manager.orchestration.services import listening as policies
from skep.worker.core import listening
from skep.worker.engine.protocol import PortState
from tests.sim.ablations.ablation import Ablation

_STOPPED_EARLY = ("before its successor listened",)


def _never_wait(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(policies, "find_policy", lambda *_: None)


def _forget_the_previous_release(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(policies, "_find_previous", lambda *_: None)


def _accept_missing_ports(patch: pytest.MonkeyPatch) -> None:
    classify = policies._classify_ports
    patch.setattr(
        policies, "_classify_ports", lambda spec: classify(spec)._replace(needed=frozenset())
    )


def _ignore_routes(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(policies, "routing_of", lambda _: NO_ROUTING)


def _wait_for_every_task(patch: pytest.MonkeyPatch) -> None:
    find_policy = policies.find_policy

    def wait(view: View, task: Task) -> ListenPolicy | None:
        policy = find_policy(view, task)
        return policy and replace(policy, wait_ns=policy.wait_ns or 6 * SECOND_NS)

    patch.setattr(policies, "find_policy", wait)


def _end_drains_at_their_deadline(patch: pytest.MonkeyPatch) -> None:
    for module in (eviction, reconcile):
        patch.setattr(module, "awaits_listener", lambda *_: False)


def _ignore_closed_listeners(patch: pytest.MonkeyPatch) -> None:
    record_state = listening.record_state

    def record(
        policy: ListenPolicy, status: TaskStatus, state: PortState, age_s: float
    ) -> TaskStatus:
        changed = record_state(policy, status, state, age_s)
        return (
            replace(changed, is_ready=True) if changed.listening is Listening.STOPPED else changed
        )

    patch.setattr(listening, "record_state", record)
    patch.setattr(objects, "_NOT_LISTENING", (Listening.AWAITED,))


LISTENING = {
    # A task without a check is ready only once it listens.
    "wait for a listener": Ablation(_never_wait, "listening", range(1), _STOPPED_EARLY),
    # A release fails if its tasks do not listen, although their predecessors did.
    "predecessor listened": Ablation(
        _forget_the_previous_release, "listening", range(1), _STOPPED_EARLY
    ),
    # A release must open every published port that was open before.
    "every open port listens": Ablation(
        _accept_missing_ports, "listening", range(1), _STOPPED_EARLY
    ),
    # A routed task must listen, even if its predecessors did not.
    "routed port listens": Ablation(
        _ignore_routes, "listening", range(1), ("the release is rollback",)
    ),
    # Only the first tasks of a release wait for a port that is not used.
    "one wait per release": Ablation(
        _wait_for_every_task, "listening", range(1), ("the release is completed",)
    ),
    # A drain keeps a task whose successors never listen.
    "drain keeps the listener": Ablation(
        _end_drains_at_their_deadline, "listening", range(1), ("never listened",)
    ),
    # A task that stops listening receives no traffic.
    "closed listener is unready": Ablation(
        _ignore_closed_listeners, "listening", range(1), ("traffic follows the listeners",)
    ),
}
