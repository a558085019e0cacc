"""The one table of what can happen to a copy, and the only function that changes one."""

from __future__ import annotations

import enum
from collections.abc import Mapping

from skep.domain.base import replace
from skep.domain.rows.ledger import Copy, CopyCondition, CopyRole
from skep.domain.rows.objects import Volume


class State(enum.Enum):
    """The combinations of role and condition that have different transitions."""

    NONE = "not in the ledger"
    USABLE = "current, and not lost"
    LOST = "current, and reported as lost by its node"
    GONE = "current, and lost with its node"
    FORMER = "former"
    FOUND = "unknown, or a candidate"
    PARTIAL = "partial"
    ABANDONED = "abandoned"


class Event(enum.Enum):
    """Why a copy changes."""

    BIND = "a slot starts to use the copy"
    UNBIND = "a slot stops using the copy"
    ADOPT = "existing files become the volume's"
    OBSERVE = "a node reports its disk, or fails to"
    MOVE = "the data moves to another node"
    INTERRUPT = "an import or restore is interrupted"
    CHOOSE = "a user or a recovery decides which data to continue with"
    MERGE = "another record takes over the same files, and their bindings"
    LOSE_NODE = "the node is removed or given up, or the cluster is restored"
    DELETE = "a user deletes the files"


NONE, USABLE, LOST, GONE = State.NONE, State.USABLE, State.LOST, State.GONE
FORMER, FOUND, PARTIAL, ABANDONED = State.FORMER, State.FOUND, State.PARTIAL, State.ABANDONED

TRANSITIONS: Mapping[Event, Mapping[State, tuple[State, ...]]] = {
    Event.BIND: {
        NONE: (USABLE,),
        FORMER: (USABLE,),
        USABLE: (USABLE,),
        LOST: (LOST,),
        GONE: (GONE,),
    },
    Event.UNBIND: {USABLE: (USABLE, FORMER, NONE), LOST: (LOST, NONE), GONE: (GONE, NONE)},
    Event.ADOPT: {NONE: (USABLE, FORMER), FORMER: (FORMER,)},
    Event.OBSERVE: {
        USABLE: (USABLE, LOST),
        LOST: (LOST, USABLE),
        FORMER: (FORMER,),
        NONE: (FOUND,),
        FOUND: (FOUND, NONE),
    },
    Event.MOVE: {USABLE: (USABLE, NONE), FORMER: (FORMER, NONE)},
    Event.INTERRUPT: {NONE: (PARTIAL, GONE)},
    Event.CHOOSE: {
        USABLE: (USABLE,),
        FORMER: (FORMER,),
        LOST: (USABLE, NONE),
        GONE: (USABLE, GONE, NONE),
        PARTIAL: (NONE,),
        NONE: (USABLE, ABANDONED),
        ABANDONED: (NONE,),
    },
    Event.MERGE: {USABLE: (NONE,), FORMER: (NONE,), FOUND: (NONE,)},
    Event.LOSE_NODE: {
        USABLE: (GONE, NONE),
        LOST: (GONE,),
        GONE: (GONE,),
        FORMER: (NONE,),
        FOUND: (NONE,),
        PARTIAL: (NONE,),
    },
    Event.DELETE: {FOUND: (NONE,)},
}
"""For each event, the states that it applies to and the states that it may lead to."""

_STATES = {
    CopyRole.CURRENT: USABLE,
    CopyRole.FORMER: FORMER,
    CopyRole.UNKNOWN: FOUND,
    CopyRole.CANDIDATE: FOUND,
    CopyRole.PARTIAL: PARTIAL,
    CopyRole.ABANDONED: ABANDONED,
}


def state_of(copy: Copy | None) -> State:
    """Return the state of a copy in `TRANSITIONS`."""
    if copy is None:
        return NONE
    if copy.is_lost:
        return LOST if copy.is_reported_lost else GONE
    return _STATES[copy.role]


def list_in_state(volume: Volume, *states: State) -> list[Copy]:
    """Return a volume's copies that are in any of these states."""
    return [copy for copy in volume.ledger.copies if state_of(copy) in states]


def apply(volume: Volume, event: Event, old: Copy | None, new: Copy | None) -> Volume:
    """Return a volume with one copy added, changed or removed. The transition must be legal."""
    if old == new:
        return volume
    is_legal = state_of(new) in TRANSITIONS[event].get(state_of(old), ())
    assert is_legal, f"volume={volume.name} event={event.name} from={old} to={new}"
    copies = list(volume.ledger.copies)
    index = len(copies) if old is None else copies.index(old)
    del copies[index : index + 1]
    if new is not None:
        copies.insert(len(copies) if event is Event.BIND else index, new)
    return replace(volume, ledger=replace(volume.ledger, copies=tuple(copies)))


def check_invariants(volume: Volume) -> None:
    """Verify a volume's ledger. Used by tests and the simulator."""
    ledger = volume.ledger
    for copy in ledger.copies:
        state, story = state_of(copy), (volume.name, copy)
        assert copy.role is CopyRole.CURRENT or not copy.is_lost, story
        assert bool(copy.node_id) == (state not in (GONE, ABANDONED)), story
        assert bool(copy.node_name) == (copy.is_lost and bool(copy.bindings)), story
        assert state in (GONE, FORMER) or bool(copy.bindings) == (state in (USABLE, LOST)), story
        assert bool(copy.live_directory) == (copy.condition is CopyCondition.DIVERGED), story
        assert copy.evidence is None or state is FOUND, story
    confirmed = [copy for copy in ledger.held if copy.is_confirmed]
    for copies in (ledger.held, confirmed + list_in_state(volume, FOUND)):
        places = [(c.node_id, c.engine) for c in copies if c.role is not CopyRole.CANDIDATE]
        assert len(places) == len(set(places)), (volume.name, copies)
