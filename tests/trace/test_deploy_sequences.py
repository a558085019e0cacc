"""Random sequences of deploys, renames and rollbacks, each of which may interrupt the previous one.

The simulator checks the same rules under faults, but runs far fewer sequences in the same time.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from random import Random

import pytest

from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.states import TaskState
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.service import ServiceSpec
from skep.errors import CallError
from tests.trace.support.stage import Stage
from tests.trace.test_partial_rollback import CRASHING, UNPULLABLE, db, run, shop, workers
from tests.trace.test_stack_order import service, update
from tests.trace.test_undo import history

NODES = ("n1", "n2")
NAMES = ("db", "db2", "db3")
STEPS = 14
_WEIGHTS = {
    "release": 3,
    "rename": 3,
    "release_web": 2,
    "undo": 2,
    "roll_back": 1,
    "roll_back_service": 1,
    "restart": 0.5,
    "remove": 0.5,
    "toggle_drain": 1.5,
    "step": 3,
    "wait": 2,
}

Step = tuple[str, int]
"""The name of a `Sequencer` method, and the number that determines its choices."""


class Sequencer:
    """Changes a stack that has a web service and a database, whose name varies."""

    def __init__(self) -> None:
        self.stage = stage = Stage()
        self._version, self._was_removed = 100, False
        self._data_node: str | None = None
        for node in NODES:
            stage.register(node)
        self._db, self._web = db(1), service("web")
        self._deploy()
        run(stage, 10)

    def perform(self, steps: Sequence[Step]) -> None:
        """Perform the steps, and require that a good release completes afterward."""
        for action, choice in steps:
            with contextlib.suppress(CallError):
                getattr(self, action)(choice)
            self._check()
        for node in NODES:
            self.stage.set_availability(node, Availability.ACTIVE)
        self.wait(2)
        self._db, self._web = db(2, self._get_name()), service("web", 2)
        self._deploy()
        self.wait(2)
        assert update(self.stage).state is UpdateState.COMPLETED, update(self.stage).message
        assert [task.service_name for task in self._list_writers()] == [self._db.name]

    def release(self, choice: int, name: str = "") -> None:
        self._db = db(self._choose_version(choice), name or self._get_name())
        self._deploy()

    def rename(self, choice: int) -> None:
        self.release(choice // len(NAMES), NAMES[choice % len(NAMES)])

    def release_web(self, choice: int) -> None:
        self._db = self._get_database()
        self._web = service("web", self._choose_version(choice))
        self._deploy()

    def undo(self, _: int) -> None:
        stack = self.stage.stack()
        options = {"prune": True, "rollback": True, "keep_on_failure": True}
        self.stage.deploy(stack.spec, undo_from=stack.revision, **options)

    def roll_back(self, choice: int) -> None:
        rows = history(self.stage)
        row, options = rows[choice % len(rows)], {"prune": True, "keep_on_failure": True}
        self.stage.deploy(row.spec, rollback=True, rollback_to=row.number, **options)

    def roll_back_service(self, _: int) -> None:
        self.stage.roll_back(self._get_name())

    def restart(self, _: int) -> None:
        for task in self._list_writers():
            self.stage.restart_task(task.id)

    def remove(self, _: int) -> None:
        self.stage.remove(self._get_name())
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
        for _ in range((1, 4, 15)[choice % 3]):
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

    def _get_name(self) -> str:
        return self._get_database().name

    def _get_database(self) -> ServiceSpec:
        return next((s for s in self.stage.stack().spec.services if s.name in NAMES), self._db)

    def _deploy(self) -> None:
        self.stage.deploy(shop(self._db, self._web), prune=True)

    def _list_writers(self) -> list[Task]:
        tasks = (task for name in NAMES for task in self.stage.tasks(name) if task.node_id)
        return [task for task in tasks if self.stage.status(task).state is TaskState.RUNNING]

    def _check(self) -> None:
        stack, writers = self.stage.stack(), self._list_writers()
        names = {spec.name for spec in stack.spec.services}
        expected = (1, 2) if self._was_removed else (2,)
        assert len(names) in expected and "web" in names, f"the stack has {sorted(names)}"
        assert len(writers) <= 1, f"second writer: {[task.name for task in writers]}"
        for task in writers:
            self._data_node = self._data_node or task.node_id
            assert task.node_id == self._data_node, f"{task.name} runs without its data"
        if update(self.stage).state in (UpdateState.COMPLETED, UpdateState.ROLLBACK_COMPLETED):
            rows = self.stage.store.tables.all(Service)
            left = {row.name for row in rows if not row.is_removing} - names
            assert not left, f"left behind: {left}"


def draw_steps(seed: int) -> list[Step]:
    rng = Random(seed)
    actions = rng.choices(list(_WEIGHTS), list(_WEIGHTS.values()), k=STEPS)
    return [(action, rng.randrange(60)) for action in actions]


@pytest.mark.parametrize("seed", range(20))
def test_database_keeps_its_data_and_has_one_writer(seed: int) -> None:
    Sequencer().perform(draw_steps(seed))
