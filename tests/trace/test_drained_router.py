"""The ingress router on drained nodes."""

from __future__ import annotations

from skep.client.router_spec import Router, router_spec
from skep.domain.base import replace
from skep.domain.rows.nodes import Availability
from skep.domain.rows.states import DesiredState
from skep.domain.spec.service import DOCKER, ServiceSpec
from skep.manager.orchestration.orchestrator.core.slots import is_running
from tests.trace.support.events import stage
from tests.trace.support.stage import Stage

__all__ = ["stage"]


def router(image: str = "traefik:1") -> ServiceSpec:
    return router_spec(Router(DOCKER, image), shares_machine=False)


def settle(stage: Stage) -> dict[str, int]:
    """Return the revision of the router that runs on each node."""
    for _ in range(30):
        stage.run()
        stage.advance(1)
    return {str(task.node_id): task.revision for task in stage.tasks("ingress") if is_running(task)}


def test_router_is_kept_restarted_updated_and_removed(stage: Stage) -> None:
    stage.create(router())
    settle(stage)
    before = stage.tasks("ingress")
    stage.set_availability("n1", Availability.DRAIN)
    settle(stage)
    assert stage.tasks("ingress") == before
    stage.kill_node("n1")
    settle(stage)
    stage.register("n1")
    assert settle(stage) == {"n1": 1, "n2": 1}
    stage.update(router("traefik:2"))
    assert settle(stage) == {"n1": 2, "n2": 2}
    stage.remove("ingress")
    assert settle(stage) == {}


def test_drained_node_without_a_router_does_not_get_one(stage: Stage) -> None:
    stage.set_availability("n1", Availability.DRAIN)
    stage.create(router())
    assert settle(stage) == {"n2": 1}
    stage.update(router("traefik:2"))
    assert settle(stage) == {"n2": 2}
    stage.set_availability("n1", Availability.ACTIVE)
    assert settle(stage) == {"n1": 2, "n2": 2}


def test_router_removed_from_a_drained_node_does_not_return(stage: Stage) -> None:
    stage.create(router())
    settle(stage)
    [task] = (task for task in stage.tasks("ingress") if task.node_id == "n1")
    stage.set_availability("n1", Availability.DRAIN)
    stage.store.commit(lambda tx: tx.update(replace(task, desired_state=DesiredState.REMOVE)))
    assert settle(stage) == {"n2": 1}
