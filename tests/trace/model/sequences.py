"""Runs random sequences of requests and failures on Skep's reconcilers and on the reference model.

    python -m tests.trace.model.sequences FIRST_SEED COUNT

A disagreement is printed with only the steps that are needed to cause it.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from random import Random
from typing import Any

from skep.domain.base import SECOND_NS
from skep.domain.messages.control import AbortServiceRequest, PromoteServiceRequest
from skep.domain.options.option import with_value
from skep.domain.partial_deploy import select_services
from skep.domain.rows.objects import Task
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.order import Condition
from skep.domain.spec.service import DOCKER, ServiceSpec, StackSpec, UpdatePolicy
from skep.errors import CallError, Code
from skep.manager.api.control.core.canary import abort_service, promote_service
from skep.manager.database.reconciler.index import LiveIndex
from tests.trace.model.releases import CANARY, STORAGE, Model
from tests.trace.model.seeds import check_seeds
from tests.trace.support import stacks
from tests.trace.support.canaries import MANUAL
from tests.trace.support.stage import Stage

STEPS = 8
OPTIONAL = "extra"
"""Deploys add and prune this service. It never fails."""
PERMANENT = (STORAGE, CANARY, "web")
NAMES = (*PERMANENT, OPTIONAL)
DEPENDENCIES: tuple[dict[str, str], ...] = (
    {},
    {"web": CANARY},
    {CANARY: "web"},
    {"web": CANARY, CANARY: STORAGE},
    {"web": STORAGE, OPTIONAL: CANARY},
)
WEIGHTS = {
    "deploy": 8,
    "deploy_part": 4,
    "deploy_again": 1,
    "update": 4,
    "restart": 2,
    "promote": 8,
    "abort": 5,
    "roll_back": 6,
    "roll_back_to": 2,
    "roll_back_service": 3,
    "stall": 2,
    "unstall": 6,
    "delete_images": 1,
}
# A stalled rollout stays stuck, because no sequence lasts this long.
_POLICY = UpdatePolicy(monitor_ns=0, healthy_deadline_ns=86_400 * SECOND_NS)
# Longer than any restart delay.
_TICK_S = 40.0
_TASK_ACTORS = ("allocator", "scheduler", "orchestrator")


@dataclass(frozen=True)
class Step:
    """A request or a fault. An action ignores the fields that it does not need."""

    number: int
    """Also the version that it gives the named services."""
    action: str
    names: tuple[str, ...]
    flaw: str = ""
    """Whether the first service's version is "crashing" or "missing"."""
    keep: bool = False
    choice: int = 0


class Disagreement(AssertionError):
    """Skep has not done what the model predicts."""


@cache
def _build_spec(name: str, version: int) -> ServiceSpec:
    options: dict[str, Any] = {"update": _POLICY, "rollback": _POLICY}
    if name == STORAGE:
        return stacks.db(version, **options)
    options |= {"engine": DOCKER, "image": name}
    return stacks.service(
        name, version, **options, **({"canary": MANUAL} if name == CANARY else {})
    )


class Run:
    """Applies steps to both sides. An action returns its description, or "" if it cannot apply."""

    def __init__(self, dependencies: dict[str, str]) -> None:
        self.log = [f"dependencies: {dependencies}"]
        self.steps: list[Step] = []
        self._dependencies = dependencies
        self._model, self._stage = Model(NAMES, dependencies), Stage()
        # Other tests check the store's invariants, which would take most of the time.
        self._stage.store.on_commit, LiveIndex.passes_per_check = lambda _: None, None
        self._stage.register("n1")
        self._file = dict.fromkeys(NAMES, 1)
        self._revisions: dict[int, float] = {1: 1}
        """The step that has created each stack revision."""
        self._stage.deploy(self._build_stack())
        self._settle()

    def take(self, step: Step) -> None:
        """Take a step, and compare the versions that are then served."""
        model, stage = self._model, self._stage
        model.number = step.number
        self.steps.append(step)
        try:
            description = getattr(self, f"_{step.action}")(step)
        except CallError as error:
            raise Disagreement(f"{step} is rejected: {error}") from error
        if not description:
            self.steps.pop()
            return
        self._note_revision(step.number)
        model.settle()
        self._settle()
        # An automatic rollback comes between two steps.
        self._note_revision(step.number + 0.5)
        actual = {name: set(map(int, stacks.commands(stage, name))) for name in NAMES}
        self.log.append(f"{step.number}: {description} -> {_describe(actual)}")
        expected = {name: {s.serving, s.canary} - {0} for name, s in model.services.items()}
        if actual != expected:
            raise Disagreement(f"expected {_describe(expected)}")

    def _note_revision(self, number: float) -> None:
        self._revisions.setdefault(self._stage.stack().revision, number)
        self._model.note_revision(number)

    def _deploy(self, step: Step) -> str:
        self._edit_file(step)
        if OPTIONAL in step.names and step.choice % 2:
            self._file[OPTIONAL] = 0
        return self._deploy_again(step)

    def _deploy_again(self, step: Step) -> str:
        """Deploy the file as it is, even if its versions have since been updated or rolled back."""
        service = self._model.services[CANARY]
        if self._file[CANARY] == service.serving != service.released:
            return ""  # A version that has all traffic cannot be a canary.
        spec = self._build_stack()
        self._model.deploy(self._file, keep=step.keep, is_repeated=spec == self._stage.stack().spec)
        self._stage.deploy(spec, prune=True, keep_on_failure=step.keep)
        return f"deploy {self._describe_file(NAMES)}{' --keep' * step.keep}"

    def _deploy_part(self, step: Step) -> str:
        self._edit_file(step)
        part = select_services(self._build_stack(), step.names, no_deps=True)
        self._stage.deploy(part, partial=True, keep_on_failure=step.keep)
        self._model.deploy({name: self._file[name] for name in step.names}, keep=step.keep)
        return f"deploy only {self._describe_file(step.names)}{' --keep' * step.keep}"

    def _update(self, step: Step) -> str:
        name = step.names[0]
        self._add_flaw(step)
        command = _build_spec(name, step.number).task.run.command
        self._stage.update(with_value(self._stage.service(name).spec, "task.run.command", command))
        self._model.update(name, step.number)
        return f"update {name} {step.flaw}"

    def _restart(self, step: Step) -> str:
        service = self._model.services[step.names[0]]
        if service.is_stalled or service.target not in (service.serving, service.canary):
            return ""
        spec = self._stage.service(step.names[0]).spec
        self._stage.update(with_value(spec, "task.force_update", step.number))
        # As in Docker, the service's own rollback would now only repeat the restart.
        service.previous = 0
        return f"restart {step.names[0]}"

    def _promote(self, _: Step) -> str:
        if not self._model.services[CANARY].canary:
            return ""
        request = PromoteServiceRequest(request_id="r", ref=CANARY)
        self._stage.store.commit(lambda tx: promote_service(tx, request))
        self._model.promote()
        return "promote"

    def _abort(self, _: Step) -> str:
        service = self._model.services[CANARY]
        if service.target == service.released:
            return ""
        request = AbortServiceRequest(request_id="r", ref=CANARY)
        self._stage.store.commit(lambda tx: abort_service(tx, request))
        self._model.abort()
        return "abort"

    def _roll_back(self, _: Step) -> str:
        stack, data = self._stage.stack(), self._model.data
        is_possible = self._model.roll_back()
        try:
            self._send_rollback(stack.spec, data, undo_from=stack.revision)
        except CallError as error:
            if is_possible or error.code is not Code.NOT_FOUND:
                raise
            return ""
        return "rollback"

    def _roll_back_to(self, step: Step) -> str:
        rows = [row for row in stacks.history(self._stage)[1:] if row.number in self._revisions]
        if not rows:
            return ""
        row, data = rows[step.choice % len(rows)], self._model.data
        versions = {spec.name: int(spec.task.run.command[1]) for spec in row.spec.services}
        number = self._revisions[row.number]
        if not self._model.can_restore(number, versions):
            try:
                self._send_rollback(row.spec, data, rollback_to=row.number)
            except CallError as error:
                if "declares a version" not in error.message:
                    raise
                return f"rejected rollback to step {number}"
            raise Disagreement(f"a rollback to step {number} is accepted")
        self._model.roll_back_to(number, dict.fromkeys(NAMES, 0) | versions)
        self._send_rollback(row.spec, data, rollback_to=row.number)
        return f"rollback to step {number}"

    def _send_rollback(self, spec: StackSpec, data: int, **options: Any) -> None:
        """Roll the stack back, and confirm a downgrade from version `data` only when asked."""
        options |= {"prune": True, "rollback": True, "keep_on_failure": True}
        is_started = self._model.services[STORAGE].serving == data
        try:
            self._stage.deploy(spec, reject_downgrade=True, **options)
        except CallError as error:
            if "downgrades" not in error.details:
                raise
            self._stage.deploy(spec, **options)
        else:
            if is_started and self._model.data < data:
                raise Disagreement(f"a rollback downgrades {STORAGE} without a confirmation")

    def _roll_back_service(self, step: Step) -> str:
        name = step.names[0]
        service = self._model.services[name]
        if name == CANARY and service.target != service.released:
            self._model.abort()
        elif service.previous not in (0, service.target):
            self._model.roll_back_service(name)
        else:
            return ""
        self._stage.roll_back(name)
        return f"service rollback {name}"

    def _stall(self, step: Step) -> str:
        self._model.services[step.names[0]].is_stalled = True
        return f"stall {step.names[0]}"

    def _unstall(self, step: Step) -> str:
        service = self._model.services[step.names[0]]
        was_stalled, service.is_stalled = service.is_stalled, False
        return f"unstall {step.names[0]}" if was_stalled else ""

    def _delete_images(self, step: Step) -> str:
        """Make the rollbacks of a service fail."""
        name = step.names[0]
        service = self._model.services[name]
        unused = set(range(step.number)) - {service.serving, service.target}
        self._model.missing |= {(name, version) for version in unused}
        return f"delete the unused images of {name}"

    def _edit_file(self, step: Step) -> None:
        self._add_flaw(step)
        self._file = {name: self._model.get_requested(name) for name in NAMES}
        self._file |= dict.fromkeys(step.names, step.number)

    def _add_flaw(self, step: Step) -> None:
        if step.flaw:
            getattr(self._model, step.flaw).add((step.names[0], step.number))

    def _get_flaw(self, name: str, version: int) -> str:
        flaws = (f for f in ("missing", "crashing") if (name, version) in getattr(self._model, f))
        return next(flaws, "")

    def _describe_file(self, names: Sequence[str]) -> str:
        words = (f"{n}={self._file[n]} {self._get_flaw(n, self._file[n])}" for n in names)
        return ", ".join(word.strip() for word in words)

    def _build_stack(self) -> StackSpec:
        specs = (_build_spec(name, version) for name, version in self._file.items() if version)
        edges = ((name, on) for name, on in self._dependencies.items() if self._file[name])
        order = tuple(stacks.after(name, on, Condition.HEALTHY) for name, on in edges)
        return stacks.shop(*specs, dependencies=order)

    def _settle(self) -> None:
        """Run until nothing changes. As in the model, bad versions fail last, one at a time."""
        stage, doomed = self._stage, list[tuple[Task, TaskState]]()

        def behave(task: Task, state: TaskState | None) -> TaskState | None:
            if state not in (TaskState.READY, TaskState.RUNNING):
                return state
            if self._model.services[task.service_name].is_stalled:
                return None
            flaw = self._get_flaw(task.service_name, stacks.version_of(stage, task))
            if not flaw or (flaw == "crashing" and task.desired_state is DesiredState.READY):
                return state
            # The crash loop of a paused rollout would never end.
            row = stage.service(task.service_name)
            if row.update and row.update.state.is_active and task.revision == row.task_revision:
                doomed.append((task, TaskState.REJECTED if flaw == "missing" else TaskState.FAILED))
            return None

        for _ in range(100):
            while any(map(stage.step, _TASK_ACTORS)):
                pass
            doomed.clear()
            if stage.work(behave):
                continue
            # The other reconcilers are slower, and would mostly find nothing to do before this.
            version = stage.store.version
            stage.advance(_TICK_S)
            if stage.store.version != version:
                continue
            if not doomed:
                return
            stage.report(*min(doomed, key=lambda item: NAMES.index(item[0].service_name)), "bad")
        raise Disagreement("the cluster does not settle")


def _describe(versions: dict[str, set[int]]) -> str:
    return " ".join(f"{n}={'+'.join(map(str, sorted(v))) or 0}" for n, v in versions.items())


def _draw_step(rng: Random, number: int) -> Step:
    [action] = rng.choices(list(WEIGHTS), list(WEIGHTS.values()))
    names = dict.fromkeys((rng.choice(PERMANENT), *rng.sample(NAMES, rng.randrange(3))))
    [flaw] = rng.choices(("", "crashing", "missing"), (7, 2, 1))
    return Step(number, action, tuple(names), flaw, rng.random() < 0.2, rng.randrange(100))


def find_disagreement(seed: int, *, shrink: bool = True) -> str:
    """Run a seed's sequence, and describe how Skep and the model disagree, or return ""."""
    rng = Random(seed)
    dependencies = rng.choice(DEPENDENCIES)
    run = Run(dependencies)
    try:
        while len(run.steps) < STEPS:
            run.take(_draw_step(rng, len(run.steps) + 2))
    except Disagreement:
        steps = run.steps
        for omitted in reversed(run.steps[:-1]) if shrink else ():
            if _replay(dependencies, fewer := [step for step in steps if step is not omitted]):
                steps = fewer
        return f"seed {seed}, {_replay(dependencies, steps)}"
    except Exception as error:
        error.add_note("\n  ".join((f"seed {seed}", *run.log, str(run.steps[-1]))))
        raise
    return ""


def _replay(dependencies: dict[str, str], steps: Sequence[Step]) -> str:
    run = Run(dependencies)
    try:
        for step in steps:
            run.take(step)
    except Disagreement as error:
        return "\n  ".join((*run.log, str(error)))
    return ""


if __name__ == "__main__":
    sys.exit(check_seeds("Check Skep against the model of releases.", find_disagreement))
