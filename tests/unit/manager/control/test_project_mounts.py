"""What relative mounts become, from the files on disk to the stored spec."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from skep.client.adapters.stackfiles import Sources, load, read
from skep.domain import bundles
from skep.domain.base import replace
from skep.domain.messages.control import DeployStackRequest, DeployStackResponse
from skep.domain.messages.files import CreateSecretRequest
from skep.domain.project import part_name
from skep.domain.spec.service import StackSpec
from skep.domain.spec.storage import Mount, MountKind, SecretSpec
from skep.errors import CallError
from skep.manager.control.core.stacks import deploy_stack
from skep.manager.resources.core.files import create_secret
from tests.unit.manager.control.deployers import World


def parse(directory: Path, *volumes: str) -> StackSpec:
    directory.mkdir(exist_ok=True)
    file = directory / "compose.yaml"
    file.write_text(f"x-engine: docker\nservices: {{web: {{image: a, volumes: {list(volumes)}}}}}")
    sources = Sources([str(file)], "app")
    return read(*load(sources, lambda _: None), sources).spec


def deploy(world: World, spec: StackSpec) -> DeployStackResponse:
    paths = []
    for local in spec.local_paths:
        names = []
        for number, data in enumerate(bundles.split(local.bundle)):
            part = SecretSpec(name=part_name("app", local.path, number), data=data)
            create = CreateSecretRequest(request_id="r", spec=part, stack="app", is_versioned=True)
            names.append(world.transact(lambda tx, r=create: world.call(create_secret, tx, r)).name)
        paths.append(replace(local, bundle=b"", parts=tuple(names)))
    request = DeployStackRequest(request_id="r", spec=replace(spec, local_paths=tuple(paths)))
    response: DeployStackResponse = world.transact(lambda tx: world.call(deploy_stack, tx, request))
    return response


def mounts(response: DeployStackResponse) -> tuple[Mount, ...]:
    return response.stack.spec.services[0].task.run.mounts


def test_read_only_file_is_a_secret_and_only_a_change_updates_the_service(tmp_path: Path) -> None:
    world, spec = World(), "./app.ini:/app.ini:ro"
    (tmp_path / "app.ini").write_text("one")
    first = deploy(world, parse(tmp_path, spec))
    assert [mount.kind for mount in mounts(first)] == [MountKind.TMPFS]
    assert first.stack.spec.services[0].task.run.configs == ()
    assert deploy(world, parse(tmp_path, spec)).unchanged == ("app_web",)
    (tmp_path / "app.ini").chmod(0o755)
    assert deploy(world, parse(tmp_path, spec)).updated == ("app_web",)


def test_content_that_cannot_be_shipped_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "large").touch()
    os.truncate(tmp_path / "large", bundles.CONTENT_LIMIT_BYTES + 1)
    os.mkfifo(tmp_path / "fifo")
    problems = {"missing": "does not exist", "large": "32 MiB", "fifo": "not a regular file"}
    for name, problem in problems.items():
        with pytest.raises(CallError, match=problem):
            deploy(World(), parse(tmp_path, f"./{name}:/x:ro"))


def test_link_out_of_the_project_is_not_shipped(tmp_path: Path) -> None:
    (tmp_path / "private").write_text("key")
    (tmp_path / "project").mkdir()
    (tmp_path / "project/link").symlink_to("../private")
    (local,) = parse(tmp_path / "project", "./link:/x:ro").local_paths
    assert (local.state.value, local.bundle, local.digest) == ("outside", b"", b"")


def test_volume_stays_when_its_parent_is_mounted_from_another_checkout(tmp_path: Path) -> None:
    world = World()
    (logs,) = mounts(deploy(world, parse(tmp_path / "a", "./data/logs:/logs")))
    parent, nested = mounts(deploy(world, parse(tmp_path / "b", "./data:/data")))
    assert (nested.source, nested.target) == (logs.source, "/data/logs")
    assert parent.kind is MountKind.VOLUME
    assert parent.source != logs.source


def test_bind_mount_from_before_the_upgrade_is_unchanged(tmp_path: Path) -> None:
    world, old = World(), parse(tmp_path / "a", "/home/anna/app/data:/data")
    deploy(world, old)
    response = deploy(world, parse(tmp_path / "b", "./data:/data"))
    assert response.unchanged == ("app_web",)
    assert mounts(response) == old.services[0].task.run.mounts
