"""Tests for stack revisions, which let all services of a stack roll back together."""

from __future__ import annotations

from skep.domain.base import ConfigId, replace
from skep.domain.messages.control import DeployStackRequest
from skep.domain.rows.objects import Config, Service
from skep.domain.rows.releases import Release
from skep.domain.rows.stacks import Stack, StackRevision
from skep.domain.spec.service import DOCKER, ServiceSpec
from skep.domain.spec.storage import ConfigSpec, FileReference
from skep.manager.api.control.core.stacks import (
    deploy_stack,
    remove_stack,
)
from skep.manager.orchestration.services.revisions import REVISION_HISTORY_LIMIT
from skep.manager.workloads.resources.core.stack_revisions import (
    revisions_of,
)
from tests.unit.manager.api.control.memorystore import MemoryStore
from tests.unit.manager.build import service_spec


def retained_revisions(store: MemoryStore) -> list[StackRevision]:
    [stack] = store.tables.all(Stack)
    return revisions_of(store.tables, stack)


def with_command(name: str, command: str) -> ServiceSpec:
    spec = service_spec(name)
    return replace(spec, task=replace(spec.task, run=replace(spec.task.run, command=(command,))))


def test_each_change_creates_revision_and_latest_are_retained() -> None:
    store = MemoryStore()
    for number in range(REVISION_HISTORY_LIMIT + 6):
        for _ in range(2):
            store.deploy(with_command("a", f"run-{number}"))
    numbers = [row.number for row in retained_revisions(store)]
    assert numbers == [*range(REVISION_HISTORY_LIMIT + 6, 6, -1)]
    assert store.tables.count(StackRevision) == len(numbers)
    store.remove(remove_stack, "shop")
    assert store.tables.count(StackRevision) == store.tables.count(Release) == 0


def test_earlier_revision_can_be_redeployed_with_its_services_and_files() -> None:
    store = MemoryStore()

    spec = ConfigSpec(name="conf", data=b"x")
    conf = Config(id=ConfigId("conf"), name="conf", spec=spec, stack="shop", family="conf")
    store.transact(lambda tx: tx.create(conf))
    web = service_spec("web")
    run = replace(web.task.run, image="web:1", configs=(FileReference(name="conf"),))
    task = replace(web.task, run=run, engine=DOCKER)
    store.deploy(replace(web, task=task), service_spec("old"))
    store.deploy(with_command("web", "next"), service_spec("new"), prune=True)
    # No service uses the config now, but the first revision does.
    assert store.tables.get(Config, "conf") is not None
    first = retained_revisions(store)[-1]
    request = DeployStackRequest(request_id="back", spec=first.spec, prune=True)
    assert first.spec.services[0].task.run.configs == (FileReference(name="conf", id="conf"),)
    # Its last task has stopped.
    store.transact(lambda tx: tx.remove(Service, store.service("old").id))
    response = store.transact(lambda tx: deploy_stack(tx, request, store.new_id))
    assert (response.created, response.updated, response.removed) == (("old",), ("web",), ("new",))
    assert response.stack.revision == 3
    assert store.service("web").spec == first.spec.services[0]
