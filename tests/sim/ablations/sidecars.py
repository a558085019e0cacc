"""Ablations of the safeguards for the traffic of services that share a network namespace."""

from __future__ import annotations

import pytest

from skep.domain.base import replace
from skep.domain.rows.instances import InstanceStatus
from skep.domain.rows.listening import ListenPolicy
from skep.domain.rows.objects import Task
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.dispatcher import draining
from skep.manager.orchestration.dispatcher.core import dependencies
from skep.manager.orchestration.endpoints.core import projection
from skep.manager.orchestration.services import instances, listening
from skep.manager.workloads.stacks.core.releases.dependencies import DependencyChecker
from tests.sim.ablations.ablation import Ablation

_TOO_EARLY = ("before its servers", "while its owner serves")
_OUTAGE = ("lead to no instance",)
_STALLED = ("wait for each other",)


def _ignore_dependents(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(instances, "evaluate_instance", lambda *_: None)


def _count_new_dependents_at_once(patch: pytest.MonkeyPatch) -> None:
    evaluate = instances.evaluate_instance

    def count(
        view: View, task: Task, dependents: instances.Dependents, now_ns: int
    ) -> InstanceStatus | None:
        old = task.instance or InstanceStatus()
        joined = replace(old, members=tuple(row.name for row in dependents.services))
        return evaluate(view, replace(task, instance=joined), dependents, now_ns)

    patch.setattr(instances, "evaluate_instance", count)
    # The last resort would hide the outage, because these dependents have no checks.
    patch.setattr(instances, "_has_check", lambda service, _: service.name == "s_log")


def _drop_the_last_resort(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(projection, "_with_incomplete_instances", lambda tasks: tasks)


def _hide_incomplete_owners(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(projection, "_is_starting", lambda *_: False)


def _stop_dependents_without_draining(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(dependencies, "list_network_owners", lambda *_: [])


def _ignore_the_owners_acknowledgments(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(draining, "list_network_owners", lambda *_: [])


def _await_ports_separately(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(listening, "find_shared_network", lambda *_: None)


def _accept_any_port(patch: pytest.MonkeyPatch) -> None:
    find_policy = listening.find_policy

    def forget(view: View, task: Task) -> ListenPolicy | None:
        policy = find_policy(view, task)
        return policy and replace(policy, expected_ports=())

    patch.setattr(listening, "find_policy", forget)


def _depend_on_whole_instances(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(DependencyChecker, "_get_status_alone", lambda _, status: status)


SIDECARS = {
    name: Ablation(remove, "sidecars", range(1), expected)
    for name, remove, expected in (
        ("owner waits for dependents", _ignore_dependents, _TOO_EARLY),
        ("new dependent joins when ready", _count_new_dependents_at_once, _OUTAGE),
        ("only instance keeps its traffic", _drop_the_last_resort, _OUTAGE),
        ("owner's name leads to it early", _hide_incomplete_owners, ("owner is unreachable",)),
        ("dependent drains", _stop_dependents_without_draining, _TOO_EARLY),
        ("dependent awaits netproxies", _ignore_the_owners_acknowledgments, _TOO_EARLY),
        ("owner's health ignores its ports", _await_ports_separately, _STALLED),
        ("every used port is awaited", _accept_any_port, _TOO_EARLY),
        ("depends_on ignores dependents", _depend_on_whole_instances, _STALLED),
    )
}
