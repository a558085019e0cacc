"""Starts, promotes and aborts canary and blue-green releases of the service "web"."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.messages.control import AbortServiceRequest, PromoteServiceRequest
from skep.domain.messages.endpoints import ServiceEndpoints, is_serving
from skep.domain.rows.objects import Task
from skep.domain.spec.canary import CanaryPolicy, UpdateStrategy
from skep.domain.spec.order import Condition
from skep.domain.spec.service import HttpRoute, ServiceSpec, StackSpec
from skep.manager.api.control.core.canary import abort_service, promote_service
from skep.manager.orchestration.endpoints.core.projection import project_service
from tests.trace.support.stacks import after, service
from tests.trace.support.stage import Stage

MANUAL = CanaryPolicy(strategy=UpdateStrategy.CANARY, share=25)
BLUE_GREEN = CanaryPolicy(strategy=UpdateStrategy.BLUE_GREEN)
both_strategies = pytest.mark.parametrize("policy", [MANUAL, BLUE_GREEN], ids=["canary", "blue"])


def web(release: int, policy: CanaryPolicy = MANUAL, **changes: Any) -> ServiceSpec:
    defaults = {"replicas": 4, "routes": (HttpRoute(host="shop.example.org"),)}
    return service("web", release, canary=policy, **defaults | changes)


def cluster() -> Stage:
    stage = Stage()
    for name in ("w1", "w2", "w3"):
        stage.register(name)
    return stage


def releasing(policy: CanaryPolicy = MANUAL, **changes: Any) -> Stage:
    """Return a cluster in which revision 2 runs alongside revision 1."""
    stage = cluster()
    stage.create(web(1, policy, **changes))
    stage.run()
    stage.update(web(2, policy, **changes))
    stage.run()
    return stage


def wait(stage: Stage, seconds: float = 60) -> None:
    for _ in range(6):
        stage.run()
        stage.advance(seconds / 6)
    stage.run()


def promote(stage: Stage, revision: int | None = None) -> None:
    request = PromoteServiceRequest(request_id="r", ref="web", revision=revision)
    stage.store.commit(lambda tx: promote_service(tx, request))


def abort(stage: Stage) -> None:
    stage.store.commit(lambda tx: abort_service(tx, AbortServiceRequest(request_id="r", ref="web")))


def healthy(stage: Stage, revision: int) -> list[Task]:
    return [task for task in stage.tasks() if task.revision == revision and is_serving(task)]


def running(stage: Stage) -> list[int]:
    return sorted(task.revision for task in stage.tasks() if is_serving(task))


def project(stage: Stage) -> ServiceEndpoints:
    projected = project_service(stage.service(), stage.tasks(), ())
    assert projected is not None
    return projected


def exposed(stage: Stage) -> list[int]:
    """Return the revisions of the tasks that the service's name and ports lead to."""
    ids = {endpoint.task_id for endpoint in project(stage).reachable}
    return sorted(task.revision for task in stage.tasks() if task.id in ids)


def shop(release: int) -> StackSpec:
    services = (service("api", release), web(release), service("front", release))
    order = (after("front", "web", Condition.STARTED), after("web", "api", Condition.HEALTHY))
    return StackSpec(name="shop", services=services, dependencies=order)
