"""The one table of what can happen to a copy, and the steps of which commands consist."""

from __future__ import annotations

import enum
from collections.abc import Callable, Collection, Mapping

from skep.domain.base import NodeId, replace
from skep.domain.rows.ledger import Binding, Copy, CopyCondition, CopyRole, Location
from skep.domain.rows.objects import Volume

Selector = Callable[[Location], bool]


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
    """Add, change or remove one copy, which nothing else does. The transition must be legal."""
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


def build_copy(
    node_id: NodeId, engine: str, bindings: Collection[Binding] = (), *, has_files: bool = False
) -> Copy:
    """Return a current copy without an ID. Files can be expected only in a known engine."""
    return Copy(
        role=CopyRole.CURRENT,
        condition=CopyCondition.PRESENT if has_files and engine else CopyCondition.UNCONFIRMED,
        node_id=node_id,
        engine=engine,
        bindings=tuple(bindings),
    )


def with_condition(copy: Copy, condition: CopyCondition) -> Copy:
    """Return a copy in another condition, without the details of its previous one."""
    return Copy(
        role=copy.role,
        condition=condition,
        node_id=copy.node_id,
        engine=copy.engine,
        bindings=copy.bindings,
        id=copy.id,
        is_adopted=copy.is_adopted,
        starts=copy.starts,
        handover=copy.handover,
    )


def install(volume: Volume, event: Event, old: Copy | None, new: Copy) -> Volume:
    """Make `new` the only record of the files on its node, with all slots that use them."""
    for other in volume.ledger.held_on(new.node_id, new.engine):
        volume = apply(volume, Event.MERGE, other, None)
        if other.is_usable:
            new = replace(new, role=CopyRole.CURRENT, engine=new.engine or other.engine)
            new = with_bindings(new, *other.bindings, *new.bindings)
    if new.engine:
        # Otherwise, the next report shows which engine has the files, and they are adopted.
        volume = drop_found(volume, new.node_id, new.engine)
    return apply(volume, event, old, new)


def select(copy: Copy, is_selected: Selector) -> tuple[Binding, ...]:
    """Return some of a copy's bindings."""
    pairs = zip(copy.bindings, copy.locations, strict=True)
    return tuple(binding for binding, at in pairs if is_selected(at))


def is_abandoned(volume: Volume, copy_id: str) -> bool:
    """Return whether a user has chosen an empty volume in place of a copy."""
    return any(c.id == copy_id and c.role is CopyRole.ABANDONED for c in volume.ledger.copies)


def list_found(volume: Volume, node_id: NodeId, engine: str) -> list[Copy]:
    """Return the unknown copies and the candidates in a node's engine."""
    local = (copy for copy in volume.ledger.copies if copy.is_on(node_id, engine))
    return [copy for copy in local if copy.role in (CopyRole.UNKNOWN, CopyRole.CANDIDATE)]


def drop_found(volume: Volume, node_id: NodeId, engine: str) -> Volume:
    """Drop the records that `list_found` returns."""
    for copy in list_found(volume, node_id, engine):
        volume = apply(volume, Event.MERGE, copy, None)
    return volume


def with_bindings(copy: Copy, *bindings: Binding) -> Copy:
    """Return a copy with these bindings, without duplicates."""
    return replace(copy, bindings=tuple(dict.fromkeys(bindings)))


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
