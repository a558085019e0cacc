"""Assignments and their dependencies, as read from the database."""

from __future__ import annotations

from skep.domain.base import ConfigId, RegistryId, SecretId, ServiceId, replace
from skep.domain.messages.session import FileDependency, FileKind, RegistryCredentials
from skep.domain.principal import CLUSTER_PRINCIPAL
from skep.domain.rows.objects import Config, Registry, Revision, Secret
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import Port, RunSpec, ServiceSpec, TaskSpec
from skep.domain.spec.storage import ConfigSpec, SecretSpec
from skep.manager.database.store.core.tables import Tables
from skep.manager.orchestration.dispatcher.core.dependencies import Dependencies
from tests.unit.manager.build import service, service_spec, task


def test_assignment_has_allocated_or_requested_ports() -> None:
    tables = Tables()
    spec = service_spec(ports=(Port(target=80),))
    tables.put(
        Revision(
            id="s1.1",
            service_id=ServiceId("s1"),
            number=1,
            task_revision=1,
            spec=spec,
            principal=CLUSTER_PRINCIPAL,
        )
    )
    row = task("t1", TaskState.ASSIGNED)
    allocated = (Port(target=80, published=30000),)
    for ports, expected in ((None, spec.ports), (allocated, allocated)):
        tables.put(service(spec=spec, ports=ports))
        assignment = Dependencies(tables).assignment(row)
        assert assignment is not None
        assert assignment.spec.ports == expected
    assert Dependencies(tables).assignment(replace(row, revision=9)) is None


def test_task_of_earlier_revision_uses_latest_stop_policy() -> None:
    def release(image: str, signal: str, grace_ns: int) -> ServiceSpec:
        run = RunSpec(image=image, stop_signal=signal, stop_grace_ns=grace_ns)
        return ServiceSpec(name="web", task=TaskSpec(run=run))

    old, new = release("v1", "SIGTERM", 1), release("v2", "SIGINT", 20)
    tables = Tables()
    tables.put(service(spec=new, revision=2, task_revision=2))
    for number, spec in ((1, old), (2, new)):
        row = Revision(
            id=f"s1.{number}",
            service_id=ServiceId("s1"),
            number=number,
            task_revision=number,
            spec=spec,
            principal=CLUSTER_PRINCIPAL,
        )
        tables.put(row)
    assignment = Dependencies(tables).assignment(task("t1", TaskState.ASSIGNED))
    assert assignment is not None
    assert assignment.spec == release("v1", "SIGINT", 20)


def test_files_are_looked_up_by_kind_and_id_and_credentials_by_server() -> None:
    tables = Tables()
    tables.put(Config(id=ConfigId("1"), name="a", spec=ConfigSpec(name="a", data=b"config")))
    tables.put(Secret(id=SecretId("1"), name="b", spec=SecretSpec(name="b", data=b"secret")))
    tables.put(Registry(id=RegistryId("1"), name="r.io:5", username="u", password="p"))
    dependencies = Dependencies(tables)
    config = FileDependency(id="1", name="a", kind=FileKind.CONFIG, data=b"config")
    secret = FileDependency(id="1", name="b", kind=FileKind.SECRET, data=b"secret")
    assert dependencies.file(FileKind.CONFIG, "1") == config
    assert dependencies.file(FileKind.SECRET, "1") == secret
    assert (dependencies.file(FileKind.SECRET, "2"), dependencies.file(FileKind.CONFIG, "")) == (
        None,
        None,
    )
    credentials = RegistryCredentials(server="r.io:5", username="u", password="p")
    assert dependencies.login("r.io:5", "") == dependencies.login("r.io:5", "shop") == credentials
    assert dependencies.login("r.io", "") is None


def test_stack_cannot_use_credentials_of_other_stacks() -> None:
    tables = Tables()
    for name in ("shop*@r.io", "shop@r.io", "s*@r.io", "bank@r.io", "bank@other.io"):
        tables.put(Registry(id=RegistryId(name), name=name, username=name, password="p"))

    def user(stack: str) -> str:
        credentials = Dependencies(tables).login("r.io", stack)
        return credentials.username if credentials else ""

    assert [user(stack) for stack in ("shop", "shop-2", "sale", "bank", "other", "")] == [
        *("shop@r.io", "shop*@r.io", "s*@r.io", "bank@r.io", "", "")
    ]
    tables.put(Registry(id=RegistryId("r"), name="r.io", username="all", password="p"))
    assert [user(stack) for stack in ("bank", "other", "")] == ["bank@r.io", "all", "all"]
