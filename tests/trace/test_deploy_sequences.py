"""Random sequences of deploys, renames and rollbacks, each of which may interrupt the previous one.

The simulator checks the same rules under faults, but runs far fewer sequences in the same time.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from random import Random
from typing import Any

import pytest

from skep.domain.messages.control import AbortServiceRequest, PromoteServiceRequest
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.states import TaskState
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.order import Condition
from skep.domain.spec.service import DOCKER, FailureAction, Port, ServiceSpec, UpdatePolicy
from skep.errors import CallError
from skep.manager.api.control.core.canary import abort_service, promote_service
from tests.trace.support.canaries import MANUAL
from tests.trace.support.stacks import (
    CRASHING,
    DATA,
    UNPULLABLE,
    after,
    db,
    history,
    run,
    service,
    shop,
    stack_update,
    workers,
)
from tests.trace.support.stage import Stage
from tests.trace.support.storage import BIND

NODES = ("n1", "n2")
DB, WEB = ("db", "db2", "db3"), ("web", "web2")
PORT = Port(target=80, published=80)
DB_PORTS = (Port(target=5432, published=5432),)
STEPS = 14
_WEIGHTS = {
    "release": 4,
    "rename": 4,
    "release_both": 1,
    "undo": 2,
    "roll_back": 1,
    "roll_back_service": 1,
    "decide": 1,
    "restart": 0.5,
    "remove": 0.5,
    "toggle_drain": 1,
    "step": 3,
    "wait": 2,
}
# Seeds that have found bugs. They depend on the weights.
_REGRESSIONS = (561, 890, 1176, 1357, 2024, 2759, 5359, 7673)
_FINISHED = (UpdateState.COMPLETED, UpdateState.ROLLBACK_COMPLETED)

Role = tuple[str, ...]
"""The names that one service may have."""
Step = tuple[str, int]
"""The name of a `Sequencer` method, and the number that determines its choices."""


class Sequencer:
    """Changes a stack that has a database and a web service. The seed selects their settings."""

    def __init__(self, seed: int, **db_settings: Any) -> None:
        rng = Random(f"settings {seed}")
        self._db = db_settings
        self.stage = Stage()
        self._mount, self._is_ordered = rng.choice((DATA, BIND)), rng.random() < 0.4
        self._web: dict[str, Any] = {"engine": DOCKER, "image": "web", "ports": (PORT,)}
        self._web |= rng.choice(({}, {"replicas": 2}, {"canary": MANUAL}))
        self._version, self._was_removed = 100, False
        self._data_node: str | None = None
        self._specs: dict[Role, ServiceSpec] = {r: self._make(r, 1, r[0]) for r in (DB, WEB)}
        for node in NODES:
            self.stage.register(node)
        self._deploy({})
        run(self.stage, 10)

    def perform(self, steps: Sequence[Step]) -> None:
        """Perform the steps, and require that a good release completes afterward."""
        for action, choice in steps:
            with contextlib.suppress(CallError):
                getattr(self, action)(choice)
            self._check()
        for node in NODES:
            self.stage.set_availability(node, Availability.ACTIVE)
        self.wait(2)
        self._web.pop("canary", None)
        self._deploy({role: self._make(role, 2) for role in (DB, WEB)})
        self.wait(2)
        assert stack_update(self.stage).state is UpdateState.COMPLETED, stack_update(
            self.stage
        ).message
        for role, spec in self._specs.items():
            assert {task.service_name for task in self._list_running(role)} == {spec.name}

    def release(self, choice: int) -> None:
        role = _choose_role(choice)
        self._deploy({role: self._make(role, self._choose_version(choice))})

    def rename(self, choice: int) -> None:
        role = _choose_role(choice)
        name = role[choice // 3 % len(role)]
        self._deploy({role: self._make(role, self._choose_version(choice), name)})

    def release_both(self, choice: int) -> None:
        versions = {DB: self._choose_version(choice), WEB: self._choose_version(choice // 5)}
        self._deploy({role: self._make(role, version) for role, version in versions.items()})

    def undo(self, _: int) -> None:
        stack = self.stage.stack()
        options = {"prune": True, "rollback": True, "keep_on_failure": True}
        self.stage.deploy(stack.spec, undo_from=stack.revision, **options)

    def roll_back(self, choice: int) -> None:
        rows = history(self.stage)
        row, options = rows[choice % len(rows)], {"prune": True, "keep_on_failure": True}
        self.stage.deploy(row.spec, rollback=True, rollback_to=row.number, **options)

    def roll_back_service(self, choice: int) -> None:
        self.stage.roll_back(self._get_spec(_choose_role(choice)).name)

    def decide(self, choice: int) -> None:
        ref, commit = self._get_spec(WEB).name, self.stage.store.commit
        if choice % 2:
            commit(lambda tx: abort_service(tx, AbortServiceRequest(request_id="r", ref=ref)))
        else:
            commit(lambda tx: promote_service(tx, PromoteServiceRequest(request_id="r", ref=ref)))

    def restart(self, _: int) -> None:
        for task in self._list_running(DB):
            self.stage.restart_task(task.id)

    def remove(self, choice: int) -> None:
        self.stage.remove(self._get_spec(_choose_role(choice)).name)
        self._was_removed = True

    def toggle_drain(self, _: int) -> None:
        node = self.stage.node(self._data_node or NODES[0])
        is_active = node.availability is Availability.ACTIVE
        self.stage.set_availability(
            node.id, Availability.DRAIN if is_active else Availability.ACTIVE
        )

    def step(self, choice: int) -> None:
        for _ in range(1 + choice % 5):
            self._work()

    def wait(self, choice: int) -> None:
        for _ in range((1, 4, 20)[choice % 3]):
            while self._work():
                pass
            self.stage.advance(2.0)

    def _work(self) -> bool:
        self.stage.settle()
        has_reported = self.stage.work(workers(self.stage))
        self._check()
        return has_reported

    def _choose_version(self, choice: int) -> int:
        self._version += 1
        return (self._version, self._version, CRASHING, UNPULLABLE, 1)[choice % 5]

    def _make(self, role: Role, version: int, name: str = "") -> ServiceSpec:
        name = name or self._get_spec(role).name
        if role is DB:
            return db(version, name, mounts=(self._mount,), **self._db)
        return service(name, version, **self._web)

    def _get_spec(self, role: Role) -> ServiceSpec:
        specs = self.stage.stack().spec.services if self._version > 100 else ()
        return next((spec for spec in specs if spec.name in role), self._specs[role])

    def _deploy(self, changes: dict[Role, ServiceSpec]) -> None:
        self._specs = {role: self._get_spec(role) for role in (DB, WEB)} | changes
        edge = after(self._specs[WEB].name, self._specs[DB].name, Condition.HEALTHY)
        spec = shop(*self._specs.values(), dependencies=(edge,) if self._is_ordered else ())
        self.stage.deploy(spec, prune=True)

    def _list_running(self, role: Role) -> list[Task]:
        tasks = (task for name in role for task in self.stage.tasks(name) if task.node_id)
        return [task for task in tasks if self.stage.status(task).state is TaskState.RUNNING]

    def _check(self) -> None:
        names = {spec.name for spec in self.stage.stack().spec.services}
        for role in (DB, WEB):
            count = len(names.intersection(role))
            assert count == 1 or (not count and self._was_removed), f"the stack has {sorted(names)}"
        writers = self._list_running(DB)
        assert len(writers) <= 1, f"second writer: {[task.name for task in writers]}"
        for task in writers:
            self._data_node = self._data_node or task.node_id
            assert task.node_id == self._data_node, f"{task.name} runs without its data"
        assert self._list_running(WEB) or self._was_removed, "nothing serves the port"
        if stack_update(self.stage).state in _FINISHED:
            rows = self.stage.store.tables.all(Service)
            left = {row.name for row in rows if not row.is_removing} - names
            assert not left, f"left behind: {left}"


def _choose_role(choice: int) -> Role:
    return DB if choice % 3 else WEB


def draw_steps(seed: int) -> list[Step]:
    rng = Random(seed)
    actions = rng.choices(list(_WEIGHTS), list(_WEIGHTS.values()), k=STEPS)
    return [(action, rng.randrange(90)) for action in actions]


@pytest.mark.parametrize("seed", [*range(20), *_REGRESSIONS])
def test_services_survive_a_sequence_of_deploys(seed: int) -> None:
    Sequencer(seed).perform(draw_steps(seed))


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("action", [None, FailureAction.ROLLBACK])
def test_a_database_with_a_published_port_survives(action: FailureAction | None, seed: int) -> None:
    policy = UpdatePolicy(failure_action=action)
    Sequencer(seed, ports=DB_PORTS, update=policy).perform(draw_steps(seed))


def test_failed_rename_during_the_rollback_of_the_same_rename() -> None:
    Sequencer(0).perform([("rename", 31), ("step", 2), ("undo", 0), ("rename", 13)])


def test_second_rollback_after_a_return_to_the_former_name_keeps_the_service() -> None:
    renames = [("rename", 89), ("step", 88), ("rename", 65)]
    releases = [("release_both", 78), ("release", 24)]
    Sequencer(7673).perform([*renames, *releases, ("undo", 0), ("undo", 0)])
