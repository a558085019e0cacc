"""Builders for the inputs, create requests and records of containers."""

from __future__ import annotations

from typing import Any

from skep.domain.base import NetworkId, ServiceId, TaskId, replace
from skep.domain.messages.attach import AttachResponse
from skep.domain.messages.session import Assignment
from skep.domain.principal import CLUSTER_PRINCIPAL
from skep.domain.rows.objects import Attachment, Task
from skep.domain.spec.service import RunSpec, ServiceSpec, TaskSpec
from skep.worker.engine.docker.core.create import ContainerInputs, Owner, build_record, create_body
from skep.worker.engine.docker.core.image import ImageInfo
from skep.worker.engine.docker.core.records import ContainerRecord

IMAGE = ImageInfo(id="sha256:1", reference="nginx:1", command=("nginx",))
NOT_JOINED = AttachResponse()
TASK = Task(
    id=TaskId("t1aaaaaaaaaaaaaaaaaaaaaaa"),
    service_id=ServiceId("s1"),
    service_name="web",
    revision=1,
    slot=3,
    attachments=(Attachment(network_id=NetworkId("net"), address="10.0.1.7"),),
)
NAME = f"web.3.{TASK.id}"
RECORD = ContainerRecord(format=1, task_id=TaskId("t1"), name="web.1.t1", pids=20)


def creation(run: RunSpec, joined: AttachResponse = NOT_JOINED, **task: Any) -> ContainerInputs:
    run = replace(run, image="nginx:1")
    spec = ServiceSpec(name="web", task=TaskSpec(run=run, engine="docker", **task))
    assignment = Assignment(task=TASK, spec=spec, stack="shop", principal=CLUSTER_PRINCIPAL)
    return ContainerInputs(assignment, run, IMAGE, joined, Owner("n1", "c1"))


def body_of(request: ContainerInputs) -> dict[str, Any]:
    """Return the request body without the record label."""
    body = create_body(request, build_record(request))
    del body["Labels"]["io.skep.record"]
    return body
