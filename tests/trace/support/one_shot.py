"""The service "init", which has no restart policy and may turn out to run only once."""

from __future__ import annotations

from typing import Any

from skep.domain.base import replace
from skep.domain.messages.session import TaskReport
from skep.domain.rows.objects import Task
from skep.domain.rows.problems import Phase
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import RestartPolicy, ServiceSpec, StackSpec
from skep.manager.workloads.resources.core.status import service_view
from tests.trace.support.stage import Stage, spec


def init(release: int = 1, *, may_complete: bool = True, **changes: Any) -> ServiceSpec:
    restart = RestartPolicy(may_complete=may_complete)
    return spec("init", command=("init", str(release)), restart=restart, **changes)


def deploy(stage: Stage, *services: ServiceSpec, **changes: Any) -> None:
    stage.deploy(StackSpec(name="shop", services=services, **changes))
    stage.run()


def live(stage: Stage) -> list[Task]:
    return [task for task in stage.tasks("init") if not task.is_terminal]


def finish(stage: Stage, state: TaskState = TaskState.COMPLETE, **changes: Any) -> None:
    [task] = live(stage)
    assert task.status.state is TaskState.RUNNING
    status = replace(task.status, state=state, counter=task.status.counter + 1, **changes)
    assert task.node_id is not None
    stage.workers[task.node_id].statuses[task.id] = status
    stage.send(task.node_id, TaskReport(task_id=task.id, status=status))
    stage.run()


def is_done(stage: Stage) -> bool:
    view = service_view(stage.store.tables, stage.service("init"))
    return view.phase is Phase.COMPLETED and not live(stage)
