"""`Stacks.deploy_file` builds images. A script replaces Podman, and the control API is a stub."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock

import pytest

from skep.build import pipeline
from skep.build.push import PushResult
from skep.client import BuildFailed, FailedPrecondition, InvalidArgument, NotFound
from skep.client.images import Images
from skep.client.objects import Nodes
from skep.client.stacks import Stacks
from skep.domain.digest import UNPUSHED_DIGEST
from skep.domain.messages.planning import PlanStackResponse
from skep.domain.rows.images import Blob, Image, map_images
from skep.domain.rows.stacks import Stack
from skep.domain.spec.service import DOCKER, StackSpec

IMAGE = f"skep.internal/shop/web:latest@sha256:{'1' * 64}"
INSPECTED = json.dumps([{"Id": "1", "RootFS": {}}])
PODMAN = f"""#!/bin/sh
echo "$@" >>"$0.calls"
case "$1 $2" in
  "info "*) echo amd64;;
  "build "*) echo "step 1 of 1"; exit "${{BUILD_EXIT_CODE:-0}}";;
  "image inspect") echo '{INSPECTED}';;
esac
"""


class Project:
    """A stack file with one service to build, and the calls that deploying it makes."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        response = SimpleNamespace(
            preview_notes=(), data_notes=(), image_notes=(), spec_notes=(), mounts=()
        )
        self.deploy = AsyncMock(return_value=response)
        self.get = AsyncMock(side_effect=NotFound("no such stack"))
        self.send = AsyncMock(return_value=PushResult(IMAGE, 1, 1))
        self.list_images = AsyncMock(return_value=())

    def deploy_file(self, method: str = "deploy_file", **arguments: Any) -> str:
        """Deploy or plan the file, and return the image of its service."""
        info = SimpleNamespace(cluster=SimpleNamespace(default_engine=DOCKER))
        stacks = Stacks(cast("Any", SimpleNamespace(call=AsyncMock(return_value=info))))
        asyncio.run(getattr(stacks, method)(self.directory / "shop.yaml", **arguments))
        return str(self.deploy.call_args.args[0].services[0].task.run.image)

    def builds(self) -> list[str]:
        calls = (self.directory / "podman.calls").read_text().splitlines()
        return [call for call in calls if call.startswith("build ")]


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Project:
    @contextlib.asynccontextmanager
    async def push(*_: object) -> AsyncIterator[AsyncMock]:
        yield AsyncMock()

    (tmp_path / "shop.yaml").write_text("services: {web: {build: .}}")
    (tmp_path / "Dockerfile").touch()
    (tmp_path / "podman.calls").touch()
    (tmp_path / "podman").write_text(PODMAN)
    (tmp_path / "podman").chmod(0o755)
    project = Project(tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(pipeline, "push_image", project.send)
    monkeypatch.setattr(Images, "push", push)
    monkeypatch.setattr(Images, "list", project.list_images)
    monkeypatch.setattr(Nodes, "list", AsyncMock(return_value=()))
    monkeypatch.setattr(Stacks, "deploy", project.deploy)
    monkeypatch.setattr(Stacks, "plan", project.deploy)
    monkeypatch.setattr(Stacks, "get", project.get)
    return project


def test_image_is_built_pushed_and_deployed_by_digest(
    project: Project, capfd: pytest.CaptureFixture[str]
) -> None:
    assert project.deploy_file() == IMAGE
    (build,) = project.builds()
    _, _, tag, context = build.split()
    assert tag.startswith("skep.internal/shop/web:building-")
    assert context == str(project.directory)
    assert f"image inspect {tag}" in (project.directory / "podman.calls").read_text()
    assert project.send.call_args.args[3] == "shop/web:latest"
    assert capfd.readouterr() == ("", "")


def test_failed_build_logs_its_output_and_deploys_nothing(
    project: Project, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("BUILD_EXIT_CODE", "17")
    with pytest.raises(BuildFailed, match="exited with code 17"):
        project.deploy_file()
    assert "step 1 of 1" in caplog.text
    project.deploy.assert_not_called()


def test_missing_dockerfile_is_an_invalid_argument(project: Project) -> None:
    (project.directory / "Dockerfile").unlink()
    with pytest.raises(InvalidArgument, match=r"shop.yaml:1:.*Dockerfile"):
        project.deploy_file()


def test_rejected_push_raises_the_cluster_error(project: Project) -> None:
    project.send.side_effect = FailedPrecondition("no space left")
    with pytest.raises(FailedPrecondition, match="no space left"):
        project.deploy_file()
    project.deploy.assert_not_called()


def test_without_build_the_last_pushed_image_is_used(project: Project) -> None:
    with pytest.raises(InvalidArgument, match="skep build"):
        project.deploy_file(build=False)
    stored = SimpleNamespace(
        name="shop/web", tag="latest", reference=IMAGE, pushed_at_ns=0, failure=""
    )
    project.list_images.return_value = (stored,)
    assert project.deploy_file(build=False) == IMAGE
    assert project.builds() == []


def test_preview_does_not_push_under_the_name_of_another_stack(project: Project) -> None:
    project.get.side_effect = lambda name: Stack(
        id=cast("Any", "1"), name=name, spec=StackSpec(name=name)
    )
    with pytest.raises(InvalidArgument, match="another name for the preview"):
        project.deploy_file(preview="pr-1")
    assert project.builds() == []
    project.send.assert_not_called()


@pytest.mark.parametrize("is_edited", [False, True])
def test_plan_compares_the_source_without_pushing(project: Project, is_edited: bool) -> None:
    config = Blob(digest="sha256:2" if is_edited else "sha256:1", size_bytes=1)
    row = Image(id="", name="shop/web", tag="latest", digest=f"sha256:{'1' * 64}", blobs=(config,))
    project.list_images.return_value = (row,)
    digest = project.deploy_file("plan_file", run_commands=True).rpartition("@")[2]
    assert digest == (UNPUSHED_DIGEST if is_edited else row.digest)
    project.send.assert_not_called()


def test_plan_builds_nothing_by_default(project: Project) -> None:
    project.list_images.return_value = (Image(id="", name="shop/web", tag="latest", digest=""),)
    project.deploy.return_value = PlanStackResponse()
    assert project.deploy_file("plan_file").endswith(UNPUSHED_DIGEST)
    deployed = map_images(project.deploy.call_args.args[0].services[0], lambda _: IMAGE)
    project.get.side_effect = lambda name: Stack(
        id=cast("Any", "1"), name=name, spec=StackSpec(name=name, services=(deployed,))
    )
    assert project.deploy_file("plan_file") == IMAGE
    assert project.builds() == []
