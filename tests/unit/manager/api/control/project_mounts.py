"""Deploys a project with relative mounts, and unpacks the files that were stored for them."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from skep.client.adapters.stackfiles import Sources, load, read
from skep.domain import bundles
from skep.domain.base import replace
from skep.domain.messages.control import DeployStackRequest, DeployStackResponse
from skep.domain.messages.files import CreateSecretRequest
from skep.domain.project import part_name
from skep.domain.rows.objects import Secret
from skep.domain.spec.service import StackSpec
from skep.domain.spec.storage import Mount, SecretSpec
from skep.manager.api.control.core.stacks import deploy_stack
from skep.manager.workloads.resources.core.files import create_secret
from tests.unit.manager.api.control.deployers import World


def parse(directory: Path, *volumes: str, name: str = "app", keys: str = "") -> StackSpec:
    directory.mkdir(exist_ok=True)
    file = directory / "compose.yaml"
    service = f"{{image: a, volumes: {list(volumes)}, {keys}}}"
    file.write_text(f"x-engine: docker\nservices: {{web: {service}}}")
    sources = Sources([str(file)], name)
    return read(*load(sources, lambda _: None), sources).spec


def deploy(world: World, spec: StackSpec, **fields: Any) -> DeployStackResponse:
    paths = []
    for local in spec.local_paths:
        names = []
        for number, data in enumerate(bundles.split(local.bundle)):
            part = SecretSpec(name=part_name(spec.name, local.path, number), data=data)
            create = CreateSecretRequest(request_id="r", spec=part, stack=spec.name, versioned=True)
            names.append(world.transact(lambda tx, r=create: world.call(create_secret, tx, r)).name)
        paths.append(replace(local, bundle=b"", parts=tuple(names)))
    spec = replace(spec, local_paths=tuple(paths))
    request = DeployStackRequest(request_id="r", spec=spec, **fields)
    response: DeployStackResponse = world.transact(lambda tx: world.call(deploy_stack, tx, request))
    return response


def mounts(response: DeployStackResponse) -> tuple[Mount, ...]:
    return response.stack.spec.services[0].task.run.mounts


def unpack(world: World, mount: Mount) -> list[bundles.Entry]:
    assert mount.project is not None
    uses = mount.project.content
    rows = (world.tables.get(Secret, use.id) for use in uses)
    return bundles.unpack(b"".join(row.spec.data for row in rows if row))
