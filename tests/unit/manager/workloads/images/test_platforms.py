"""Tests for placing tasks by the architectures of their images."""

from __future__ import annotations

import json

import pytest

from skep.domain.base import replace
from skep.domain.manifest import parse_architectures
from skep.domain.options.option import with_value
from skep.domain.rows.images import Image
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service
from skep.domain.spec.service import Platform, ServiceMode, ServiceSpec
from skep.manager.orchestration.scheduler.core.filters import incompatibility
from skep.manager.orchestration.scheduler.core.task_requirements import TaskRequirements
from tests.unit.manager.build import task
from tests.unit.manager.workloads.images.resolving import Setup, set_architectures, web, with_setup

DIGEST = f"sha256:{'1' * 64}"


def eligible(setup: Setup, spec: ServiceSpec) -> list[str]:
    requirements = TaskRequirements(task(), spec.task)
    nodes = setup.store.tables.all(Node)
    return [row.id for row in nodes if incompatibility(row, requirements) is None]


def test_tasks_follow_the_image_of_their_revision() -> None:
    async def body(setup: Setup) -> None:
        await set_architectures(setup, n1="x86_64", n2="aarch64")
        setup.nodes.architectures = ("arm", "s390x")
        first = await setup.create(web(image_platforms=(("amd64", ""),)))
        assert eligible(setup, first.spec) == ["n2"]
        explicit = with_value(first.spec, "task.placement.platforms", (Platform(arch="amd64"),))
        assert eligible(setup, explicit) == ["n1"]

        setup.nodes.architectures = ()
        assert (await setup.update(web())).spec == first.spec

        setup.nodes.digests["web:2"], setup.nodes.architectures = "sha256:b", ("amd64", "arm64")
        assert eligible(setup, (await setup.update(web("web:2"))).spec) == ["n1", "n2"]

    with_setup(body)


def test_nodes_decide_if_none_has_the_architecture() -> None:
    async def body(setup: Setup) -> None:
        await set_architectures(setup, n1="aarch64", n2="aarch64")
        setup.nodes.architectures = ("amd64",)
        assert eligible(setup, (await setup.create(web())).spec) == ["n1", "n2"]

    with_setup(body)


def test_a_digest_is_looked_up_once_and_only_in_a_mixed_cluster() -> None:
    async def body(setup: Setup) -> None:
        image, setup.nodes.architectures = f"web@{DIGEST}", ("amd64",)
        await set_architectures(setup, n1="x86_64", n2="x86_64")
        await setup.create(web(image, name="before"))
        assert setup.images() == []
        await set_architectures(setup, n2="aarch64")
        for _ in range(2):
            response = await setup.deploy(web(image))
            assert eligible(setup, response.stack.spec.services[0]) == ["n1"]
            assert response.image_problems == ()
        assert setup.images() == [image]

    with_setup(body)


def test_a_global_service_names_the_nodes_that_its_pushed_image_excludes() -> None:
    async def body(setup: Setup) -> None:
        await set_architectures(setup, n1="x86_64", n2="aarch64")
        await setup.put(
            Image(id=f"web@{DIGEST}", name="web", digest=DIGEST, tag="1", architectures=("amd64",))
        )
        spec = replace(web("skep.internal/web:1"), mode=ServiceMode.GLOBAL)
        service: Service = await setup.create(spec)
        assert eligible(setup, service.spec) == ["n1"]
        warning = "warning: web gets no task on n2, because its image is built only for amd64"
        assert warning in service.notes

    with_setup(body)


def index(*platforms: dict[str, str] | None) -> object:
    return {"manifests": [{"digest": DIGEST, "size": 1, "platform": item} for item in platforms]}


def linux(architecture: str) -> dict[str, str]:
    return {"os": "linux", "architecture": architecture}


@pytest.mark.parametrize(
    ("document", "expected"),
    [
        ({**linux("aarch64"), "config": {"Env": []}}, ("arm64",)),
        (index(linux("arm64"), linux("amd64"), linux("arm64")), ("amd64", "arm64")),
        (index(linux("arm64"), {"os": "unknown", "architecture": "unknown"}), ("arm64",)),
        (index(linux("arm64"), {"os": "windows", "architecture": "amd64"}), ("arm64",)),
        (index(linux("arm64"), None), ()),
        (linux("two words"), ()),
        ([], ()),
    ],
)
def test_architectures_of_a_document(document: object, expected: tuple[str, ...]) -> None:
    assert parse_architectures(json.dumps(document).encode()) == expected
