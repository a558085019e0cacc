"""Random sequences in which a volume moves between two services, while releases overlap and fail.

Users request only rising versions for the volume's writer, and never confirm a downgrade. So the
volume must never have two writers, or an older writer than before. Only the replicas of one service
may share it, if that service had several when it let them start.
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Sequence
from random import Random
from typing import Any, NamedTuple

from skep.domain.messages.control import (
    AbortServiceRequest,
    PromoteServiceRequest,
    RemoveRequest,
    UpdateServiceRequest,
)
from skep.domain.options.option import with_value
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.order import Condition
from skep.domain.spec.service import Port, RestartPolicy, ServiceSpec
from skep.errors import CallError, Rejected
from skep.manager.api.control.core.canary import abort_service, promote_service
from skep.manager.api.control.core.lifecycle import take_down_stack
from skep.manager.api.control.core.services import remove_service, update_service
from skep.manager.orchestration.services.revisions import spec_of
from skep.manager.workloads.stacks.core.releases import records
from tests.trace.model.seeds import check_seeds
from tests.trace.support.canaries import MANUAL
from tests.trace.support.stacks import DATA, after, db, history, request, shop, version_of
from tests.trace.support.stage import Stage
from tests.trace.support.users import call

NAMES = ("a", "b", "web")
STEPS = 7
# The last digit of a version is its flaw.
_CRASHING, _UNPULLABLE = 6, 7
_PORT = Port(target=80, published=80)
_WEIGHTS = {
    "deploy": 10,
    "hotfix": 1,
    "update": 3,
    "remove": 2,
    "down": 1,
    "undo": 3,
    "roll_back": 2,
    "decide": 1,
    "crash": 1,
}


class Step(NamedTuple):
    """The name of a `Run` method, the version that it requests, and the seed of its choices."""

    action: str
    version: int
    seed: int


class Run:
    """A stack in which `a` or `b` has the volume. The seed selects its settings."""

    def __init__(self, seed: int) -> None:
        self._rng = rng = Random(f"settings {seed}")
        order = rng.sample(NAMES, len(NAMES))
        self._edges = [
            after(name, on, Condition.HEALTHY, is_restarted=rng.random() < 0.3)
            for index, name in enumerate(order)
            for on in order[:index]
            if rng.random() < 0.2
        ]
        self._has_canary, self._has_port = rng.random() < 0.4, rng.random() < 0.3
        self._versions = {name: 10 for name in NAMES if name != "b" or rng.random() < 0.5}
        self._is_scaled = seed % 4 == 3
        self._replicas = 2 if self._is_scaled else 1
        self._released: set[str] = set()
        self._holder, self._written, self._requested = "a", 0, 10
        edges = [(edge.service, edge.on, edge.is_restarted) for edge in self._edges]
        self.log = [f"dependencies {edges}, canary {self._has_canary}, port {self._has_port}"]
        self._stage = Stage()
        self._stage.register("w1")

    def perform(self, steps: Sequence[Step]) -> None:
        """Deploy the stack and take the steps. Raise AssertionError if a rule is broken."""
        self._deploy(self._versions)
        self._wait(3)
        for step in steps:
            self._rng = rng = Random(step.seed)
            rounds, stalled = rng.choice((0, 1, 3, 3)), rng.sample(NAMES, rng.choice((0, 0, 1)))
            try:
                getattr(self, step.action)(rng.choice(NAMES), step.version)
            except (CallError, Rejected) as error:
                self.log.append(f"  rejected: {error}")
            if (stack := self._stage.store.tables.named(Stack, "shop")) is None:
                return
            self.log[-1] += f"; {rounds} rounds, stalled {stalled}"
            self._wait(rounds, stalled)
            releases = records.list_open(self._stage.store.tables, stack.id)
            names = [name for release in releases for name in release.list_names()]
            assert len(names) == len(set(names)), "a service belongs to two releases"
        self._wait(3)

    def deploy(self, name: str, version: int) -> None:
        rng, versions, holder = self._rng, self._versions, self._rng.choice("ab")
        for changed in rng.sample(NAMES, rng.randint(0, 2)):
            versions[changed] = self._add_flaw(version)
        if holder != self._holder or versions.get(holder, 0) < self._requested:
            versions[holder] = self._add_flaw(version)
        self._holder, self._requested = holder, versions[holder]
        if name != "web" and rng.random() < 0.6:
            versions.pop(name, None)
        if self._is_scaled:
            self._replicas = rng.choice((0, 1, 1, 2))
            # The orchestrator sees a crash and the deploy in the same pass.
            for task in self._list_running():
                if task.name == f"{holder}.1" and rng.random() < 0.5:
                    self.log.append(f"crash of {task.name}")
                    self._stage.report(task, TaskState.FAILED, "crashed")
        self._deploy(versions, prune=rng.random() < 0.7, keep_on_failure=rng.random() < 0.15)

    def hotfix(self, _: str, version: int) -> None:
        self._versions["web"] = self._add_flaw(version)
        self._deploy(("web",), partial=True)

    def update(self, name: str, version: int) -> None:
        self._requested, stack = self._add_flaw(version), self._rng.choice(("", "shop"))
        self.log.append(f"update {name} to {self._requested}, through Docker {bool(stack)}")
        if service := self._stage.store.tables.named(Service, name):
            spec = with_value(service.spec, "task.run.command", ("serve", str(self._requested)))
            message = UpdateServiceRequest(request_id="r", ref=name, spec=spec, stack=stack)
            call(self._stage, update_service, message)

    def remove(self, name: str, _: int) -> None:
        stack = self._rng.choice(("", "shop"))
        self.log.append(f"remove {name}, through Docker {bool(stack)}")
        call(self._stage, remove_service, RemoveRequest(request_id="r", ref=name, stack=stack))

    def down(self, *_: object) -> None:
        self.log.append("down")
        request(self._stage, take_down_stack)

    def undo(self, *_: object) -> None:
        self.log.append("rollback")
        options = {"prune": True, "rollback": True, "reject_downgrade": True}
        self._stage.deploy(shop(), undo_from=self._stage.stack().revision, **options)

    def roll_back(self, *_: object) -> None:
        row = self._rng.choice(history(self._stage))
        self.log.append(f"rollback to {row.number}")
        options = {"prune": True, "rollback": True, "reject_downgrade": True}
        self._stage.deploy(row.spec, rollback_to=row.number, **options)

    def decide(self, name: str, _: int) -> None:
        self.log.append("promote" if name == "web" else "abort")
        if name == "web":
            call(self._stage, promote_service, PromoteServiceRequest(request_id="r", ref="web"))
        else:
            call(self._stage, abort_service, AbortServiceRequest(request_id="r", ref="web"))

    def crash(self, name: str, _: int) -> None:
        self.log.append(f"crash loop of {name}")
        for _attempt in range(3):
            for task in (task for task in self._list_running() if task.service_name == name):
                self._stage.report(task, TaskState.FAILED, "crashed")
            self._wait(2)
        self._stage.advance(125)

    def _add_flaw(self, version: int) -> int:
        return version + self._rng.choice((0, 0, 0, 0, _CRASHING, _UNPULLABLE))

    def _make(self, name: str) -> ServiceSpec:
        settings: dict[str, Any] = {"mounts": (DATA,) if name == self._holder else ()}
        if name == self._holder and self._is_scaled:
            settings |= {"replicas": self._replicas, "restart": RestartPolicy(delay_ns=0)}
        if name == self._holder and self._has_port:
            settings["ports"] = (_PORT,)
        if name == "web" and self._has_canary:
            settings["canary"] = MANUAL
        return db(self._versions[name], name, **settings)

    def _deploy(self, names: Collection[str], **options: bool) -> None:
        data = f"+data*{self._replicas}"
        specs = (f"{n}={self._versions[n]}{data * (n == self._holder)}" for n in names)
        self.log.append(" ".join(("deploy", *specs, *filter(options.get, options))))
        edges = tuple(edge for edge in self._edges if edge.service in names and edge.on in names)
        self._stage.accepts_new_storage = True
        self._stage.deploy(shop(*map(self._make, names), dependencies=edges), **options)

    def _wait(self, rounds: int, stalled: Collection[str] = ()) -> None:
        def behave(task: Task, state: TaskState | None) -> TaskState | None:
            return None if task.service_name in stalled else self._behave(task, state)

        # A real store allocates and releases ports in the command that changes the spec.
        while self._stage.step("allocator"):
            pass
        for _ in range(rounds):
            self._settle()
            while self._stage.work(behave):
                self._settle()
            self._stage.advance(6)
            self._settle()

    def _settle(self) -> None:
        """Let the managers decide, and check the tasks that run or may start at any moment."""
        self._stage.settle()
        tables = self._stage.store.tables
        writers = [task for task in tables.all(Task) if _may_run(task) and self._has_volume(task)]
        for new in (task for task in writers if task.id not in self._released):
            has_replicas = self._stage.service(new.service_name).spec.replicas > 1
            for old in (task for task in writers if task is not new):
                is_peer = has_replicas and old.service_id == new.service_id and old.slot != new.slot
                assert is_peer, f"two writers: {new.name} may start next to {old.name}"
        self._released.update(task.id for task in writers)

    def _behave(self, task: Task, state: TaskState | None) -> TaskState | None:
        if state not in (TaskState.READY, TaskState.RUNNING):
            return state
        version = version_of(self._stage, task)
        if version % 10 == _UNPULLABLE:
            return TaskState.REJECTED
        if state is TaskState.READY:
            return state
        # Replicas are updated one at a time, so their versions alternate.
        if self._has_volume(task) and not self._is_scaled:
            assert version >= self._written, f"{task.name} runs {version} after {self._written}"
            self._written = version
        return TaskState.FAILED if version % 10 == _CRASHING else state

    def _list_running(self) -> list[Task]:
        tasks = self._stage.store.tables.all(Task)
        return [task for task in tasks if task.status.state is TaskState.RUNNING]

    def _has_volume(self, task: Task) -> bool:
        spec = spec_of(self._stage.store.tables, task.service_id, task.revision)
        return spec is not None and bool(spec.task.run.mounts)


def _may_run(task: Task) -> bool:
    is_due = task.desired_state is DesiredState.RUNNING and not task.is_terminal
    return is_due or task.status.state is TaskState.RUNNING


def find_violation(seed: int) -> str:
    """Run a seed's sequence, and describe the steps that break a rule, or return ""."""
    rng = Random(seed)
    actions = rng.choices(list(_WEIGHTS), list(_WEIGHTS.values()), k=STEPS)
    steps = [Step(action, 10 * n, rng.getrandbits(32)) for n, action in enumerate(actions, 2)]
    report = _replay(seed, steps)
    for omitted in steps[::-1] if report else ():
        if shorter := _replay(seed, fewer := [step for step in steps if step != omitted]):
            steps, report = fewer, shorter
    return report


def _replay(seed: int, steps: Sequence[Step]) -> str:
    run = Run(seed)
    try:
        run.perform(steps)
    except (AssertionError, LookupError) as error:
        return "\n  ".join((f"seed {seed}", *run.log, repr(error)))
    return ""


if __name__ == "__main__":
    sys.exit(check_seeds("Check who writes to a volume that moves.", find_violation))
