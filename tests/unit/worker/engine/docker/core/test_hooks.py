"""Tests for deriving pre_start hook containers from the task's container."""

from __future__ import annotations

from typing import Any

from skep.domain.base import replace
from skep.domain.spec.hooks import Hook
from skep.domain.spec.service import RunSpec
from skep.domain.spec.storage import Mount, MountKind
from skep.worker.engine.docker.core.create import build_record
from skep.worker.engine.docker.core.hooks import step_body
from skep.worker.engine.docker.core.image import ImageInfo
from skep.worker.engine.docker.core.records import is_helper, record_from_listing, step_name
from tests.unit.worker.engine.docker.containers import IMAGE, NAME, creation

TOOLS = ImageInfo(id="sha256:2", reference="tools:1", command=("sh",))
RUN = RunSpec(
    command=("server",),
    args=("--all",),
    env=(("A", "1"), ("B", "1")),
    user="bob",
    working_dir="/srv",
    mounts=(
        Mount(kind=MountKind.VOLUME, source="data", target="/data"),
        Mount(kind=MountKind.VOLUME, target="/cache"),
    ),
)


def body_of(step: Hook, image: ImageInfo = IMAGE) -> dict[str, Any]:
    request = creation(RUN)
    record = replace(build_record(request), container_id="c1")
    return step_body(request, step, image, record, step_name(NAME, 0))


def test_hook_container_inherits_service_settings() -> None:
    body = body_of(Hook(command=("warm", "up"), env=(("B", "2"),)))
    assert (body["User"], body["WorkingDir"], body["Cmd"]) == ("bob", "/srv", ["warm", "up"])
    assert body["Env"] == ["A=1", "B=2"]
    # As with `docker run`, the image's entrypoint applies.
    assert "Entrypoint" not in body
    host = body["HostConfig"]
    assert [mount["Target"] for mount in host["Mounts"]] == ["/data"]
    assert host["VolumesFrom"] == ["c1"]
    assert not host.get("Privileged")


def test_hook_with_different_image_uses_its_user_and_working_dir() -> None:
    body = body_of(Hook(image="tools:1", is_privileged=True), TOOLS)
    assert (body["Image"], "User" in body, "WorkingDir" in body) == ("tools:1", False, False)
    assert body["HostConfig"]["Privileged"]
    # Docker Compose fills in the service's image for every hook.
    assert body_of(Hook(image="nginx:1"))["User"] == "bob"


def test_hook_container_is_not_a_task() -> None:
    labels = {"com.docker.swarm.task.id": "t1"}
    listed = {"Id": "c2", "Names": [f"/{step_name(NAME, 0)}"], "Labels": labels}
    assert is_helper(listed)
    assert record_from_listing(listed) is None
    assert not is_helper({**listed, "Names": [f"/{NAME}"]})
