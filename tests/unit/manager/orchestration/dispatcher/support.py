"""Fake assignment dependencies that need no database."""

from __future__ import annotations

from dataclasses import dataclass, field

from skep.domain.base import ServiceId
from skep.domain.messages.session import Assignment, FileDependency, FileKind, RegistryCredentials
from skep.domain.principal import CLUSTER_PRINCIPAL
from skep.domain.rows.objects import Task
from skep.domain.spec.imagename import select_credentials
from skep.domain.spec.service import ServiceSpec
from skep.domain.spec.stopping import StopPolicy, stop_policy
from skep.manager.database.store.core.tables import Tables, View
from skep.manager.orchestration.dispatcher.core.dependencies import Dependencies
from tests.unit.manager.build import service_spec


@dataclass
class FakeDependencies(Dependencies):
    """Specs by service, files by ID, and passwords by registry."""

    view: View = field(default_factory=Tables)
    specs: dict[ServiceId, ServiceSpec] = field(default_factory=dict)
    files: dict[str, bytes] = field(default_factory=dict)
    passwords: dict[str, str] = field(default_factory=dict)

    def assignment(self, task: Task) -> Assignment | None:
        return Assignment(
            task=task,
            spec=self.specs.get(task.service_id, service_spec()),
            principal=CLUSTER_PRINCIPAL,
        )

    def stop_policy(self, task: Task) -> StopPolicy | None:
        return stop_policy(self.specs.get(task.service_id, service_spec()).task.run)

    def file(self, kind: FileKind, id_: str) -> FileDependency | None:
        return file_dependency(kind, id_, self.files[id_]) if id_ in self.files else None

    def login(self, server: str, stack: str) -> RegistryCredentials | None:
        name = select_credentials(self.passwords, server, stack)
        if name is None:
            return None
        return RegistryCredentials(server=name, username="u", password=self.passwords[name])


DEPENDENCIES = FakeDependencies()


def file_dependency(kind: FileKind, id_: str, data: bytes) -> FileDependency:
    return FileDependency(id=id_, name=f"name-{id_}", kind=kind, data=data)
