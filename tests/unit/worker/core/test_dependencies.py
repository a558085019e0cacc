"""Tests for configs, secrets, and registry credentials, and the calls that wait for them."""

from __future__ import annotations

import textwrap

import pytest

from skep.domain.base import TaskId, replace
from skep.domain.messages.session import (
    Assignment,
    AssignmentKind,
    AssignmentSet,
    FileDependency,
    FileKind,
    RegistryCredentials,
)
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.storage import FileReference
from skep.worker.core.assignment_sets import FILES_LIMIT_BYTES, SequenceError, SetAssembler
from skep.worker.core.dependencies import DeferredCalls
from skep.worker.core.events import Call, UpdateDependencies
from skep.worker.engine.dependencies import Dependencies
from skep.worker.engine.protocol import ExistingState
from tests.unit.worker.fakes import assignment
from tests.unit.worker.play import AgentDriver, existing, with_desired_state

LOGIN = RegistryCredentials(server="r.io", username="u", password="p")


def trace(text: str) -> str:
    return textwrap.dedent(text).strip("\n")


def secret(id_: str, data: bytes = b"") -> FileDependency:
    return FileDependency(id=id_, name=f"name-{id_}", kind=FileKind.SECRET, data=data)


def with_secrets(assigned: Assignment, *ids: str, engine: str = "process") -> Assignment:
    references = tuple(FileReference(name=f"name-{id_}", id=id_) for id_ in ids)
    run = replace(assigned.spec.task.run, secrets=references)
    return replace(
        assigned,
        spec=replace(assigned.spec, task=replace(assigned.spec.task, run=run, engine=engine)),
    )


def open_session(driver: AgentDriver) -> AgentDriver:
    driver.begin()
    driver.open_session("s1", 3)
    driver.saved()
    driver.lines.clear()
    return driver


# -------------------------------------------------------------------------------------- sets


def test_frames_are_merged_into_one_set_of_files_and_credentials() -> None:
    sequence = SetAssembler()
    kind = AssignmentKind.COMPLETE
    first = AssignmentSet(
        kind=kind,
        sequence=1,
        is_partial=True,
        files=(secret("a"),),
        files_removed=("x",),
        credentials=(LOGIN,),
        has_credentials=True,
    )
    assert sequence.add(first) is None
    last = AssignmentSet(kind=kind, sequence=1, files=(secret("b"),))
    assert sequence.add(last) == AssignmentSet(
        kind=kind,
        sequence=1,
        files=(secret("a"), secret("b")),
        files_removed=("x",),
        credentials=(LOGIN,),
        has_credentials=True,
    )


def test_set_with_too_many_file_bytes_is_rejected() -> None:
    sequence = SetAssembler()
    data = bytes(FILES_LIMIT_BYTES // 16)  # All frames share this object, to save memory.
    frame = AssignmentSet(
        kind=AssignmentKind.COMPLETE, sequence=1, is_partial=True, files=(secret("a", data),)
    )
    for _ in range(16):
        assert sequence.add(frame) is None
    with pytest.raises(SequenceError, match="bytes"):
        sequence.add(frame)


# ----------------------------------------------------------------------------------- updates


def test_empty_complete_set_only_clears_existing_dependencies() -> None:
    withheld = DeferredCalls()
    empty = AssignmentSet(kind=AssignmentKind.COMPLETE, sequence=1)
    with_files = replace(empty, files=(secret("a"),))
    assert withheld.update(empty) == []
    assert withheld.update(with_files) == [UpdateDependencies(with_files)]
    assert withheld.update(empty) == [UpdateDependencies(empty)]


def test_increment_without_dependencies_does_not_update_them() -> None:
    withheld = DeferredCalls()
    empty = AssignmentSet(kind=AssignmentKind.INCREMENT, sequence=2)
    assert withheld.update(empty) == []
    for change in (
        replace(empty, files=(secret("a"),), files_removed=("b",)),
        replace(empty, credentials=(LOGIN,), has_credentials=True),
        replace(empty, has_credentials=True),
    ):
        assert withheld.update(change) == [UpdateDependencies(change)]


def test_increment_changes_files_and_complete_set_replaces_them() -> None:
    dependencies = Dependencies()
    first = AssignmentSet(
        kind=AssignmentKind.COMPLETE,
        sequence=1,
        files=(secret("a"), secret("b")),
        credentials=(LOGIN,),
        has_credentials=True,
    )
    dependencies.update(first)
    assert (set(dependencies.files), dependencies.logins) == ({"a", "b"}, {"r.io": LOGIN})
    change = AssignmentSet(
        kind=AssignmentKind.INCREMENT, sequence=2, files=(secret("c"),), files_removed=("a",)
    )
    dependencies.update(change)
    assert (set(dependencies.files), dependencies.logins) == ({"b", "c"}, {"r.io": LOGIN})
    dependencies.update(replace(change, has_credentials=True))
    assert dependencies.logins == {}
    dependencies.update(replace(first, files=()))
    assert (dependencies.files, dependencies.logins) == ({}, {"r.io": LOGIN})


# --------------------------------------------------------------------------------- lifecycle


def test_files_arrive_before_the_first_call_and_are_removed_after_the_last_task() -> None:
    driver = open_session(AgentDriver())
    task = with_secrets(assignment(), "a")
    driver.assign_all(task, files=(secret("a"),), logins=(LOGIN,))
    driver.done(Call.PREPARE, "t1")
    driver.change(with_desired_state(task, DesiredState.SHUTDOWN), files_removed=("a",))
    assert driver.text == trace(
        """
        0 the leader assigns t1 (wanted running)
            take in all: secret a, login r.io
            t1: assigned -> accepted, assigned
            t1: accepted -> preparing, assigned
            prepare t1
            save at 0.025
        0 done: prepare t1
            t1: preparing -> ready, prepared
            t1: ready -> starting, start requested
            start t1
        0 the leader changes t1 (wanted shutdown)
            take in no a
            stop t1
        """
    )


def test_a_restarted_agent_withholds_calls_until_their_files_have_arrived() -> None:
    first = open_session(AgentDriver())
    assignments = (
        with_secrets(assignment("t1"), "a"),
        with_secrets(assignment("t2"), "a"),
        assignment("t3"),
    )
    first.assign_all(*assignments, files=(secret("a"),))
    first.done(Call.PREPARE, "t2")
    first.flush()
    first.saved()
    driver = AgentDriver(first.disk)
    driver.begin(existing("t2", ExistingState.PREPARED))
    driver.saved()
    driver.open_session("s2", 3)
    driver.assign_all(*assignments, files=(secret("a"),))
    assert driver.text == trace(
        """
        0 the agent begins; its engine holds t2 prepared
            save at 0.2
            prepare t3
            save term 3, t1 preparing #2, t2 starting #4, t3 preparing #2
        0 saved
        0 the leader of term 3 opens session s2
            report to s2: t1 preparing #2, t2 starting #4, t3 preparing #2
        0 the leader assigns t1 (wanted running), t2 (wanted running), t3 (wanted running)
            take in all: secret a
            prepare t1
            start t2
        """
    )


@pytest.mark.parametrize(("engine", "is_withheld"), [("docker", True), ("process", False)])
def test_tasks_that_may_need_credentials_wait_for_them(engine: str, is_withheld: bool) -> None:
    first = open_session(AgentDriver())
    first.assign_all(with_secrets(assignment(), engine=engine))
    first.flush()
    first.saved()
    driver = AgentDriver(first.disk)
    driver.begin()
    assert ("prepare t1" in driver.text) is not is_withheld
    assert "start t1" not in driver.text


def test_withheld_call_is_dropped_when_task_is_stopped() -> None:
    first = open_session(AgentDriver())
    task = with_secrets(assignment(), "a")
    first.assign_all(task, files=(secret("a"),))
    first.flush()
    first.saved()
    driver = AgentDriver(first.disk)
    driver.begin()
    driver.saved()
    driver.open_session("s2", 3)
    driver.lines.clear()
    driver.assign_all(with_desired_state(task, DesiredState.SHUTDOWN))
    assert driver.text == trace(
        """
        0 the leader assigns t1 (wanted shutdown)
            stop t1
            save at 0.025
        """
    )
    machine = driver.core.task(TaskId("t1"))
    assert machine is not None
    assert machine.status.state is TaskState.PREPARING
