"""Tests for the task state machine, which is defined by a single transition table."""

from __future__ import annotations

import itertools

import pytest

from skep.domain.rows.states import (
    LEGAL_TRANSITIONS,
    TERMINAL,
    DesiredState,
    IllegalTransition,
    TaskState,
    Writer,
    check_transition,
    desired_order,
    order,
)

# The transition table in readable form: old state, new state, and the component that writes it.
LEGAL = """
new        pending    allocator
new        shutdown   orchestrator
pending    assigned   scheduler
pending    shutdown   orchestrator
assigned   accepted   worker
assigned   shutdown   worker
assigned   rejected   worker
assigned   orphaned   dispatcher
accepted   preparing  worker
accepted   shutdown   worker
accepted   rejected   worker
accepted   orphaned   dispatcher
preparing  ready      worker
preparing  shutdown   worker
preparing  rejected   worker
preparing  orphaned   dispatcher
ready      starting   worker
ready      shutdown   worker
ready      rejected   worker
ready      orphaned   dispatcher
starting   running    worker
starting   shutdown   worker
starting   failed     worker
starting   orphaned   dispatcher
running    complete   worker
running    shutdown   worker
running    failed     worker
running    orphaned   dispatcher
"""


def test_transition_table_matches_expected() -> None:
    expected = {tuple(line.split()) for line in LEGAL.strip().splitlines()}
    table = {
        (old.value, new.value, writer.value)
        for (old, new), writers in LEGAL_TRANSITIONS.items()
        for writer in writers
    }
    assert table == expected


@pytest.mark.parametrize("writer", Writer)
def test_illegal_transitions_raise_with_details(writer: Writer) -> None:
    for old, new in itertools.product(TaskState, TaskState):
        if f"{old.value:10} {new.value:10} {writer.value}\n" in LEGAL:
            check_transition("t1", old, new, writer)
        else:
            with pytest.raises(IllegalTransition) as caught:
                check_transition("t1", old, new, writer)
            message = f"task=t1 from={old.value} to={new.value} writer={writer.value}"
            assert str(caught.value) == message


def test_transitions_only_advance_and_terminal_states_are_final() -> None:
    assert all(order(old) < order(new) for old, new in LEGAL_TRANSITIONS)
    assert not any(old in TERMINAL for old, _ in LEGAL_TRANSITIONS)


def test_every_state_is_reachable_and_can_terminate() -> None:
    reached = {TaskState.NEW}
    for _ in TaskState:
        reached |= {new for old, new in LEGAL_TRANSITIONS if old in reached}
    assert reached == set(TaskState)
    for state in set(TaskState) - TERMINAL:
        assert (state, TaskState.SHUTDOWN) in LEGAL_TRANSITIONS


def test_desired_states_are_ordered_from_ready_to_remove() -> None:
    assert sorted(DesiredState, key=desired_order) == [
        DesiredState.READY,
        DesiredState.RUNNING,
        DesiredState.SHUTDOWN,
        DesiredState.REMOVE,
    ]
