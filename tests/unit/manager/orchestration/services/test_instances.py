"""Whether an owner's task serves, given the state of its dependents."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import replace
from skep.domain.rows.listening import Listening
from skep.domain.rows.objects import TaskStatus
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.service import RunSpec
from skep.manager.orchestration.services import revisions
from tests.unit.manager.orchestration.services.groups import RUNNING, STARTING, Instance, build_spec


def start_pair() -> Instance:
    instance = Instance(build_spec("vpn"), build_spec("app", "vpn"))
    instance.run("vpn")
    assert instance.list_awaited() == ("app",)
    instance.run("app", "vpn")
    assert instance.list_awaited() == ()
    return instance


def test_the_owner_does_not_serve_between_two_tasks_of_a_dependent() -> None:
    instance = start_pair()
    instance.change("app", desired_state=DesiredState.SHUTDOWN)
    assert instance.list_awaited() == ("app",)
    instance.run("app2", "vpn", status=STARTING)
    assert instance.list_awaited() == ("app",)
    instance.change("app2", status=RUNNING)
    assert instance.list_awaited() == ()


def test_the_dependents_of_another_instance_do_not_count() -> None:
    instance = start_pair()
    instance.run("vpn2")
    assert (instance.list_awaited(), instance.list_awaited("vpn2")) == ((), ("app",))


@pytest.mark.parametrize(
    "fields", [{"is_ready": False}, {"is_healthy": False}, {"listening": Listening.AWAITED}]
)
def test_the_end_of_a_chain_withdraws_every_owner(fields: dict[str, Any]) -> None:
    instance = Instance(build_spec("vpn"), build_spec("app", "vpn"), build_spec("log", "app"))
    instance.run("vpn")
    instance.run("app", "vpn")
    instance.run("log", "app")
    assert instance.list_awaited() == ()
    instance.change("log", status=replace(RUNNING, **fields))
    assert (instance.list_awaited(), instance.list_awaited("app")) == (("app",), ("log",))


def test_unknown_health_of_a_dependent_is_that_of_the_instance() -> None:
    instance = start_pair()
    instance.change("app", status=replace(RUNNING, is_health_unknown=True))
    assert (instance.get("vpn").may_be_available, instance.get("vpn").is_available) == (True, False)


def test_a_dependent_that_is_added_counts_once_it_has_been_available() -> None:
    instance = start_pair()
    instance.add(build_spec("log", "vpn"))
    instance.run("log", "vpn", status=STARTING)
    assert instance.list_awaited() == ()
    instance.change("log", status=RUNNING)
    instance.change("log", status=replace(RUNNING, is_healthy=False))
    assert instance.list_awaited() == ("log",)


def test_a_dependent_that_is_started_again_counts_at_once() -> None:
    instance = start_pair()
    instance.change("app", healthy_at_ns=1, desired_state=DesiredState.SHUTDOWN)
    for is_stopped, awaited in ((True, ()), (False, ("app",))):
        instance.write(replace(instance.store.service("app"), is_stopped=is_stopped))
        assert instance.list_awaited() == awaited


@pytest.mark.parametrize("field", ["is_stopped", "is_removing", "done_revision"])
def test_dependents_that_are_not_meant_to_run_do_not_count(field: str) -> None:
    instance = start_pair()
    instance.change("app", status=TaskStatus(state=TaskState.COMPLETE))
    assert instance.list_awaited() == ("app",)
    instance.write(
        replace(instance.store.service("app"), **{field: 1 if "done" in field else True})
    )
    assert instance.list_awaited() == ()


def test_a_new_owner_waits_for_a_dependent_that_does_not_exist_yet() -> None:
    instance = Instance(build_spec("vpn"))
    instance.defer(build_spec("app", "vpn"))
    instance.run("vpn")
    assert instance.list_awaited() == ("app",)


def test_the_rollout_of_an_owner_does_not_wait_for_a_dependent_that_waits_for_it() -> None:
    instance = Instance(build_spec("vpn"))
    changed = build_spec("vpn")
    changed = replace(changed, task=replace(changed.task, run=RunSpec(image="vpn:2")))
    instance.store.transact(lambda tx: revisions.change(tx, instance.store.service("vpn"), changed))
    instance.defer(build_spec("app", "vpn"))
    instance.run("vpn")
    assert instance.list_awaited() == ()
