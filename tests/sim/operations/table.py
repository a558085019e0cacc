"""The table of everything that a user can do during each phase of each kind of operation.

A cell is one simulation. It starts an operation, and keeps it in one phase, as a slow leader would.
It then starts a second operation, runs a command, or cancels the first. That action must

- be rejected with a reason, and change nothing;
- visibly wait for the first operation, and have its full effect afterward; or
- have its full effect while the first operation is still in its phase.

The machines decide what has had an effect. Both operations must end as they report.

    python -m tests.sim.operations.table [PATTERN]     run all cells, or those that match
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import fnmatch
import itertools
import json
import logging
import os
import sys
import tempfile
from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any
from unittest import mock

from skep.client.errors import ClientError, FailedPrecondition, NotFound
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.operations import Operation, OperationKind, OperationPhase
from skep.explain.conditions import explain_status
from skep.manager.operations import transitions
from skep.manager.operations.core.step import Step
from skep.manager.operations.driver import Job
from skep.manager.operations.reboots.core import steps as reboot_steps
from skep.manager.operations.registry import get_driver
from tests.sim.environment.world import SeedFailed, Violation, World, simulate
from tests.sim.operations.commands import COMMANDS, Command, Effect
from tests.sim.operations.scene import (
    DUMPED,
    FILES,
    INCOMING,
    SETTLED_WITHIN_S,
    Scene,
    Target,
    open_scene,
)
from tests.sim.operations.starters import back_up_all, get_starter, list_kinds

FAILED = "has failed without a fault"
NO_EFFECT = "has no effect, and does not say what it is waiting for"

CANCEL = "cancel"
# How long the second operation has to do harm. It covers several of its phases.
OVERLAP_S = 2.5
# How long a command that waits for nothing may take. It covers the restart of a node.
EFFECT_S = 8.0
STOPPING_KINDS = (
    OperationKind.MOVE,
    OperationKind.BACKUP,
    OperationKind.RESTORE,
    OperationKind.RECOVERY,
    OperationKind.REBOOT,
)
REJECTIONS = (FailedPrecondition, NotFound)


class Relation(enum.Enum):
    """What the second operation has in common with the first."""

    VOLUME = "same-volume"
    NODE = "same-node"
    PEER = "peer-node"
    """It acts on the node to which a move goes, and a move comes from there."""


Action = tuple[OperationKind, Relation] | str


class Outcome(enum.Enum):
    """What has become of the second action."""

    REJECTED = "rejected"
    WAITED = "waited"
    RAN = "ran"
    IMPOSSIBLE = "impossible"
    """The command's precondition keeps the first operation from reaching the phase."""


@dataclass(frozen=True)
class Cell:
    """A phase of an operation on a target, and a second operation or the name of a command."""

    kind: OperationKind
    phase: OperationPhase
    target: Target
    action: Action
    has_groups: bool = False
    """Whether the services with volumes share namespaces with other services."""

    @property
    def name(self) -> str:
        """For example, "move/copying/reboot/same-node" or "move/copying/stop/groups"."""
        action = [self.action] if isinstance(self.action, str) else [a.value for a in self.action]
        return "/".join((self.kind.value, self.phase.value, *action, *["groups"] * self.has_groups))

    @property
    def preparation(self) -> Command | None:
        """The cell's command, if it must be prepared before the first operation starts."""
        command = COMMANDS.get(self.action) if isinstance(self.action, str) else None
        return command if command is not None and command.prepare else None


class _Gate:
    """Keeps the first operation of a kind in a phase, by delaying its steps and commits."""

    def __init__(self, scene: Scene, kind: OperationKind, phase: OperationPhase) -> None:
        self.is_armed = False
        self._scene, self._kind, self._phase = scene, kind, phase
        self._earlier: set[str] = set()
        self._first_id = ""

    def arm(self) -> None:
        """Apply to the next operation that is started."""
        self._earlier = {row.id for row in self._scene.tables.all(Operation)}
        self.is_armed = True

    def is_held(self, operation: Operation | None) -> bool:
        """Return whether an operation must not continue."""
        if not self.is_armed or operation is None or operation.id in self._earlier:
            return False
        if operation.kind is self._kind:
            self._first_id = self._first_id or operation.id
        return (operation.id, operation.phase) == (self._first_id, self._phase)

    @contextlib.contextmanager
    def installed(self) -> Iterator[_Gate]:
        """Patch the controller."""
        advance, commit, scene = transitions.advance, Job.commit, self._scene

        def gated_advance(step: Step[Any]) -> None:
            if not self.is_held(step.operation):
                advance(step)

        async def gated_commit(job: Job[Any], write: Callable[[Step[Any]], object]) -> object:
            await scene.world.eventually(
                "the gate opens",
                lambda: not self.is_held(scene.tables.get(Operation, job.operation.id)),
                within_s=SETTLED_WITHIN_S,
            )
            return await commit(job, write)

        scene.is_held = self.is_held
        with (
            mock.patch.object(transitions, "advance", gated_advance),
            mock.patch.object(Job, "commit", gated_commit),
            # A reboot that waited for load balancers would never overlap the scene's short outages.
            mock.patch.object(reboot_steps, "READINESS_LEAD_S", 0),
        ):
            yield self


class _CellRun:
    def __init__(self, cell: Cell, scene: Scene, gate: _Gate) -> None:
        self._cell, self._scene, self._gate = cell, scene, gate
        self._starter = get_starter(cell.kind)
        self._service = self._starter.service or cell.target.service
        self._first_id = ""

    @property
    def _first(self) -> Operation:
        return self._get(self._first_id)

    def _get(self, operation_id: str) -> Operation:
        operation = self._scene.tables.get(Operation, operation_id)
        assert operation is not None, operation_id
        return operation

    async def reach_phase(self) -> bool:
        """Start the first operation, and return whether it is now held in its phase."""
        command = self._cell.preparation
        if command is None or command.prepare is None:
            await self._start_first()
            assert self._gate.is_held(self._first), f"the phase was not reached: {self._first}"
            return True
        await command.prepare(self._scene, self._service)
        await self._scene.settle()
        with contextlib.suppress(*REJECTIONS):
            await self._start_first()
        return bool(self._first_id) and self._gate.is_held(self._first)

    async def act(self, action: Action) -> Outcome:
        """Take the second action, and judge it."""
        scene, command = self._scene, COMMANDS.get(action) if isinstance(action, str) else None
        if not isinstance(action, str):
            outcome = await self._start_second(*action)
        else:
            outcome = await (self._cancel() if command is None else self._run_command(command.run))
        scene.check_lasting()
        return outcome

    async def _start_first(self) -> None:
        self._gate.arm()
        started = await self._starter.start(self._scene, self._cell.target)
        self._scene.watch(started)
        self._first_id = started.operation.id
        await self._wait(lambda: self._first.is_finished or self._gate.is_held(self._first), 20.0)

    async def _wait(self, is_true: Callable[[], bool], limit_s: float) -> bool:
        with contextlib.suppress(Violation):
            await self._scene.world.eventually("", is_true, within_s=limit_s)
        return is_true()

    async def _release(self) -> None:
        self._gate.is_armed = False
        await self._scene.settle()

    async def _release_unaffected(self) -> None:
        await self._release()
        first = self._first
        assert first.phase is OperationPhase.COMPLETED, f"the {first.title} {FAILED}: {first.error}"

    async def _expect_no_change(self, error: ClientError, before: object) -> Outcome:
        assert error.message, "the rejection has no reason"
        assert self._list_requests() == before, f"a rejected request had an effect: {error}"
        await self._release_unaffected()
        return Outcome.REJECTED

    def _list_requests(self) -> object:
        """Return everything that users have asked for. Operations add only children and runs."""
        view = self._scene.tables
        return (
            {row.id: row.canceled_by for row in view.all(Operation) if not row.parent_id},
            {
                row.name: (row.spec, row.is_stopped, row.is_removing)
                for row in view.all(Service)
                if row.one_off is None
            },
        )

    def _is_in_family(self, operation_id: str, root_id: str) -> bool:
        row = self._scene.tables.get(Operation, operation_id)
        return row is not None and root_id in (row.id, row.parent_id)

    async def _start_second(self, kind: OperationKind, relation: Relation) -> Outcome:
        scene, target, before = self._scene, self._cell.target, self._list_requests()
        neighbor = FILES if target is DUMPED else DUMPED
        target = {Relation.VOLUME: target, Relation.NODE: neighbor}.get(relation, INCOMING)
        versions: list[Operation] = []
        scene.observers.append(versions.append)
        try:
            started = await get_starter(kind).start(scene, target)
        except REJECTIONS as error:
            return await self._expect_no_change(error, before)
        second_id = started.operation.id
        if second_id == self._first_id:
            # The request has joined the operation in progress.
            await self._release_unaffected()
            return Outcome.WAITED
        scene.watch(started)
        await self._wait(lambda: self._get(second_id).is_finished, OVERLAP_S)
        second = self._get(second_id)
        wait = second.waiting_for
        if second.phase is OperationPhase.QUEUED:
            assert wait is not None, f"the {second.title} {NO_EFFECT}"
        if not second.is_admitted:
            assert wait is not None, f"the {second.title} {NO_EFFECT}"
            assert self._is_in_family(wait.operation_id, self._first_id), wait
            assert wait.subject == self._get(wait.operation_id).title, wait
        await self._release_unaffected()
        second, own = self._get(second_id), [row for row in versions if row.id == second_id]
        if second.phase is not OperationPhase.COMPLETED:
            # What was possible when it was requested need not be possible when it is its turn.
            has_started = any(row.phase is not OperationPhase.QUEUED for row in own[:-1])
            assert not has_started, f"the {second.title} {FAILED}: {second.error}"
            return Outcome.REJECTED
        waits = (row.waiting_for for row in own if row.waiting_for is not None)
        has_waited = any(self._is_in_family(row.operation_id, self._first_id) for row in waits)
        return Outcome.WAITED if has_waited else Outcome.RAN

    async def _cancel(self) -> Outcome:
        before = self._list_requests()
        try:
            await self._scene.client.operations.cancel(self._first_id)
        except FailedPrecondition as error:
            return await self._expect_no_change(error, before)
        await self._release()
        assert self._first.phase in (OperationPhase.CANCELED, OperationPhase.COMPLETED), self._first
        return Outcome.RAN

    async def _run_command(self, run: Callable[[Scene, str], Any]) -> Outcome:
        before = self._list_requests()
        try:
            has_effect: Effect = await run(self._scene, self._service)
        except REJECTIONS as error:
            return await self._expect_no_change(error, before)
        await self._wait(lambda: has_effect() or self._is_visibly_waiting(), EFFECT_S)
        outcome = Outcome.RAN if has_effect() else Outcome.WAITED
        assert has_effect() or self._is_visibly_waiting(), f"the command {NO_EFFECT}"
        self._gate.is_armed = False
        assert await self._wait(has_effect, SETTLED_WITHIN_S), "the command has had no effect"
        await self._release()
        return outcome

    def _is_visibly_waiting(self) -> bool:
        """Return whether a hold names the first operation, or a task names what it has claimed."""
        view = self._scene.tables
        family = [row for row in view.all(Operation) if self._is_in_family(row.id, self._first_id)]
        names = {claim.key for row in family for claim in row.claims if claim.is_exclusive} - {""}
        service = view.named(Service, self._service)
        holds = () if service is None else (row for row in service.holds if not row.is_released)
        pending = (
            explain_status(task.status)
            for task in view.all(Task)
            if task.service_name.startswith(self._service) and task.is_wanted and not task.node_id
        )
        return any(self._is_in_family(hold.operation_id, self._first_id) for hold in holds) or any(
            name in reason for reason in pending for name in names
        )


def find_phases(kind: OperationKind) -> dict[OperationPhase, Target]:
    """Run a kind alone. Return each phase that is ever committed, with a target that reaches it."""
    starter, phases = get_starter(kind), dict[OperationPhase, Target]()

    async def run(world: World, target: Target) -> None:
        async with open_scene(world) as scene:
            await back_up_all(scene)
            versions: list[Operation] = []
            scene.observers.append(versions.append)
            started = await starter.start(scene, target)
            scene.watch(started)
            await scene.settle()
            outcome = scene.outcomes[started.operation.id]
            assert outcome.phase is OperationPhase.COMPLETED, f"{FAILED}: {outcome.error}"
            for row in (started.operation, *versions):
                if row.id == outcome.id and not row.is_finished:
                    phases.setdefault(row.phase, target)

    for target in (FILES, DUMPED) if starter.takes_volume else (FILES,):
        simulate(f"{kind.value} alone", partial(run, target=target), 0)
    declared = get_driver(kind).phases
    assert set(phases) <= set(declared), f"{kind.value} has phases that its driver does not list"
    return {phase: phases[phase] for phase in declared if phase in phases}


def list_actions(kind: OperationKind) -> list[Action]:
    """Return everything that can be done during an operation of a kind."""
    seconds = [second for second in list_kinds() if not get_starter(second).replaces_cluster]
    pairs = [
        (second, relation)
        for second in seconds
        for relation in Relation
        if relation is not Relation.VOLUME or get_starter(second).takes_volume
    ]
    return [*pairs, *COMMANDS, CANCEL]


def list_cells(kind: OperationKind, phases: Mapping[OperationPhase, Target]) -> list[Cell]:
    """Return every action in every phase of a kind, with and without groups."""
    choices = itertools.product((False, True), phases.items(), list_actions(kind))
    return [Cell(kind, *row, action, has_groups) for has_groups, row, action in choices]


def list_covering_cells(kind: OperationKind, phases: Mapping[OperationPhase, Target]) -> list[Cell]:
    """Return each command and each pair on one node or volume once, spread over all phases.

    With groups, an operation that stops services meets one command in its last phase.
    """
    actions = (
        row for row in list_actions(kind) if isinstance(row, str) or Relation.PEER not in row
    )
    spread = zip(itertools.cycle(phases.items()), actions, strict=False)
    grouped = Cell(kind, *[*phases.items()][-1], "restart-task", has_groups=True)
    return [
        *(Cell(kind, *phase, action) for phase, action in spread),
        *[grouped] * (kind in STOPPING_KINDS),
    ]


def run_covering_cells(kind: OperationKind) -> str:
    """Run the cells of a kind that CI has time for, and describe those that fail."""
    return "\n".join(run_cells(list_covering_cells(kind, find_phases(kind)))[1])


async def simulate_cells(world: World, cells: list[Cell]) -> Outcome:
    """Simulate cells, and leave in `cells` only those to which the outcome applies.

    Cells share what they have in common: the process forks once the cluster is up, and again once
    the phase is reached. A single cell does not fork, and takes the same course.
    """
    cells[:] = _fork(cells, lambda cell: cell.has_groups)
    async with open_scene(world, has_groups=cells[0].has_groups) as scene:
        await back_up_all(scene)
        cells[:] = _fork(cells, lambda cell: (cell.kind, cell.phase, cell.preparation))
        with _Gate(scene, cells[0].kind, cells[0].phase).installed() as gate:
            run = _CellRun(cells[0], scene, gate)
            if not await run.reach_phase():
                # The first operation may still be waiting for its deadline.
                world.final_checks.clear()
                return Outcome.IMPOSSIBLE
            cells[:] = _fork(cells, lambda cell: cell)
            return await run.act(cells[0].action)


def run_cells(cells: Sequence[Cell]) -> tuple[Counter[Outcome], list[str]]:
    """Return the outcomes of the cells that pass, and a description of each failure."""
    parent_id, current = os.getpid(), list(cells)

    def report(result: str) -> None:
        results.write(json.dumps([[cell.name for cell in current], result]).encode() + b"\n")
        if os.getpid() != parent_id:
            os._exit(0)

    async def run(world: World) -> None:
        outcome = await simulate_cells(world, current)
        world.check()
        report(outcome.value)

    with tempfile.TemporaryFile(buffering=0) as results:
        try:
            simulate("operations", run, 0)
        except SeedFailed as failure:
            report(str(failure).splitlines()[0].removeprefix("operations: seed 0: "))
        finally:
            if os.getpid() != parent_id:
                os._exit(1)
        results.seek(0)
        by_name = {name: text for names, text in map(json.loads, results) for name in names}
    passed = {outcome.value: outcome for outcome in Outcome}
    texts = [(cell.name, by_name.get(cell.name, "its process has died")) for cell in cells]
    outcomes = Counter(passed[text] for _, text in texts if text in passed)
    return outcomes, [f"{name}: {text}" for name, text in texts if text not in passed]


def _fork(cells: list[Cell], key: Callable[[Cell], Hashable]) -> list[Cell]:
    """Return once for each group of cells, in one process after the other."""
    groups: dict[Hashable, list[Cell]] = {}
    for cell in cells:
        groups.setdefault(key(cell), []).append(cell)
    *others, last = groups.values()
    loop, task = asyncio.get_running_loop(), asyncio.current_task()
    assert task is not None
    for group in others:
        if (child_id := os.fork()) == 0:
            # asyncio forgets the running loop in a new process, and recent versions the task too.
            asyncio._set_running_loop(loop)
            if asyncio.current_task() is None:
                asyncio._enter_task(loop, task)
            return group
        os.waitpid(child_id, 0)
    return last


def run_table(pattern: str = "*") -> int:
    """Run the cells whose names match a shell pattern, and return the number of failures."""
    failed = 0
    for kind in list_kinds():
        if fnmatch.fnmatch(kind.value, pattern.partition("/")[0]):
            cells = list_cells(kind, find_phases(kind))
            cells = [cell for cell in cells if fnmatch.fnmatch(cell.name, pattern)]
            outcomes, failures = run_cells(cells) if cells else (Counter(), [])
            counts = ", ".join(f"{outcomes[outcome]} {outcome.value}" for outcome in Outcome)
            print(
                *failures, f"{kind.value}: {counts}, {len(failures)} failed", sep="\n", flush=True
            )
            failed += len(failures)
    return failed


if __name__ == "__main__":
    logging.basicConfig(level=logging.CRITICAL)
    sys.exit(min(run_table(*sys.argv[1:2]), 1))
