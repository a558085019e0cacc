"""Assignments and their dependencies, as read from the database."""

from __future__ import annotations

from skep.domain.base import ConfigId, RegistryId, SecretId, ServiceId, replace
from skep.domain.messages.session import FileDependency, FileKind, RegistryCredentials
from skep.domain.rows.objects import Config, Registry, Revision, Secret
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import Port, RunSpec, ServiceSpec, TaskSpec
from skep.domain.spec.storage import ConfigSpec, SecretSpec
from skep.manager.dispatcher.core.dependencies import Dependencies
from skep.manager.store.core.tables import Tables
from tests.unit.manager.build import service, service_spec, task


def test_an_assignment_has_the_ports_that_are_filled_in_or_asked_for() -> None:
    tables = Tables()
    asked = service_spec(ports=(Port(target=80),))
    tables.put(Revision(id="s1.1", service_id=ServiceId("s1"), number=1, spec=asked))
    row = task("t1", TaskState.ASSIGNED)
    filled = (Port(target=80, published=30000),)
    for ports, expected in ((None, asked.ports), (filled, filled)):
        tables.put(service(spec=asked, ports=ports))
        given = Dependencies(tables).assignment(row)
        assert given is not None
        assert given.spec.ports == expected
    assert Dependencies(tables).assignment(replace(row, revision=9)) is None


def test_a_task_of_an_earlier_revision_is_stopped_as_the_newest_spec_says() -> None:
    def release(image: str, signal: str, grace_ns: int) -> ServiceSpec:
        run = RunSpec(image=image, stop_signal=signal, stop_grace_ns=grace_ns)
        return ServiceSpec(name="web", task=TaskSpec(run=run))

    old, new = release("v1", "SIGTERM", 1), release("v2", "SIGINT", 20)
    tables = Tables()
    tables.put(service(spec=new, revision=2, task_revision=2))
    for number, spec in ((1, old), (2, new)):
        row = Revision(id=f"s1.{number}", service_id=ServiceId("s1"), number=number, spec=spec)
        tables.put(row)
    given = Dependencies(tables).assignment(task("t1", TaskState.ASSIGNED))
    assert given is not None
    assert given.spec == release("v1", "SIGINT", 20)


def test_files_are_found_by_kind_and_id_and_logins_by_server() -> None:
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
    login = RegistryCredentials(server="r.io:5", username="u", password="p")
    assert dependencies.login("r.io:5", "") == dependencies.login("r.io:5", "shop") == login
    assert dependencies.login("r.io", "") is None


def test_a_stack_uses_no_login_of_others() -> None:
    tables = Tables()
    for name in ("shop*@r.io", "shop@r.io", "s*@r.io", "bank@r.io", "bank@other.io"):
        tables.put(Registry(id=RegistryId(name), name=name, username=name, password="p"))

    def user(stack: str) -> str:
        login = Dependencies(tables).login("r.io", stack)
        return login.username if login else ""

    assert [user(stack) for stack in ("shop", "shop-2", "sale", "bank", "other", "")] == [
        *("shop@r.io", "shop*@r.io", "s*@r.io", "bank@r.io", "", "")
    ]
    tables.put(Registry(id=RegistryId("r"), name="r.io", username="all", password="p"))
    assert [user(stack) for stack in ("bank", "other", "")] == ["bank@r.io", "all", "all"]
