"""Tests for tasks that inherit their slot's addresses after they were assigned."""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.messages.session import Assignment
from skep.domain.rows.objects import AddressLease
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.container import ContainerSpec, PullPolicy
from skep.worker.core.events import Call, StartCall, TaskEffect
from skep.worker.core.start_blockers import start_blocker
from skep.worker.engine.protocol import ExistingState
from tests.unit.worker.core.drivers import T1, Driver
from tests.unit.worker.fakes import assignment
from tests.unit.worker.play import at, existing


def leased(lease: AddressLease, address: str, desired: DesiredState) -> Assignment:
    assigned = assignment()
    task = replace(assigned.task, address_lease=lease, address=address, desired_state=desired)
    return replace(assigned, task=task)


PROVISIONAL = leased(AddressLease.PROVISIONAL, "127.0.16.9", DesiredState.READY)
INHERITED = leased(AddressLease.SLOT, "127.0.16.1", DesiredState.RUNNING)
PREPARE_AGAIN = StartCall(Call.PREPARE, INHERITED, is_repeated=True)


def calls(effects: list[TaskEffect]) -> list[StartCall]:
    return [effect for effect in effects if isinstance(effect, StartCall)]


def test_task_does_not_start_with_provisional_addresses() -> None:
    assert "addresses" in start_blocker(Driver(PROVISIONAL).machine, (), (), has_leader=True)
    assert not start_blocker(Driver(INHERITED).machine, (), (), has_leader=True)


def test_task_is_prepared_again_before_it_starts_with_other_addresses() -> None:
    task = Driver(PROVISIONAL)
    task.begin()
    task.done(Call.PREPARE)
    assert calls(task.machine.assign(at(1), INHERITED)) == [PREPARE_AGAIN]
    assert calls(task.done(Call.PREPARE)) == [StartCall(Call.START, INHERITED)]


def test_image_is_not_pulled_again_after_the_predecessor_has_exited() -> None:
    spec = PROVISIONAL.spec
    run = replace(spec.task.run, container=ContainerSpec(pull_policy=PullPolicy.ALWAYS))
    spec = replace(spec, task=replace(spec.task, run=run))
    task = Driver(replace(PROVISIONAL, spec=spec))
    effects = [*task.begin(), *task.done(Call.PREPARE)]
    effects += task.machine.assign(at(1), replace(INHERITED, spec=spec))
    policies = [call.assignment.spec.task.run.container.pull_policy for call in calls(effects)]
    assert policies == [PullPolicy.ALWAYS, PullPolicy.MISSING]


def test_addresses_may_change_during_the_first_preparation() -> None:
    task = Driver(PROVISIONAL)
    task.begin()
    assert not calls(task.machine.assign(at(1), INHERITED))
    assert calls(task.done(Call.PREPARE)) == [PREPARE_AGAIN]


def test_task_that_keeps_its_provisional_addresses_starts_at_once() -> None:
    task, final = Driver(PROVISIONAL), leased(AddressLease.SLOT, "127.0.16.9", DesiredState.RUNNING)
    task.begin()
    task.done(Call.PREPARE)
    assert calls(task.machine.assign(at(1), final)) == [StartCall(Call.START, final)]


def test_restarted_agent_does_not_trust_the_addresses_of_a_prepared_task() -> None:
    task = Driver(INHERITED, TaskState.READY)
    assert calls(task.begin(existing=existing(T1, ExistingState.PREPARED))) == [PREPARE_AGAIN]
