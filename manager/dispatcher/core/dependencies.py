"""Reads assignments and their dependencies (configs, secrets, logins) from the database."""

from __future__ import annotations

from dataclasses import dataclass, field

from skep.domain.base import ServiceId, replace
from skep.domain.messages.session import Assignment, FileDependency, FileKind, RegistryLogin
from skep.domain.rows.objects import Config, Registry, Revision, Secret, Service, Task, revision_id
from skep.domain.rows.stacks import Stack
from skep.domain.spec.imagename import login_for
from skep.domain.spec.stopping import StopPolicy, stop_policy, with_stop_policy
from skep.manager.services.revisions import newest_of, spec_of, stack_name
from skep.manager.store.core.tables import View


@dataclass
class Dependencies:
    """The content of assignments in a view of the database. Methods return None for deleted
    objects. Assignments are cached, so an instance must not outlive a change of the view."""

    view: View
    _by_revision: dict[tuple[ServiceId, int], Assignment | None] = field(default_factory=dict)

    def assignment(self, task: Task) -> Assignment | None:
        """A task with the spec of its revision and the newest stop policy."""
        key = task.service_id, task.revision
        if key not in self._by_revision:
            self._by_revision[key] = self._read_assignment(task)
        known = self._by_revision[key]
        return None if known is None else replace(known, task=task)

    def _read_assignment(self, task: Task) -> Assignment | None:
        revision = self.view.get(Revision, revision_id(task.service_id, task.revision))
        if revision is None:
            return None
        service = self.view.get(Service, task.service_id)
        # The same object where nothing is different: its bytes are known then.
        spec, policy = revision.spec, self.stop_policy(task)
        # Until the allocator has assigned the ports, use those of the spec.
        ports = service.ports if service is not None else None
        if ports is not None and ports != spec.ports:
            spec = replace(spec, ports=ports)
        if policy is not None and policy != stop_policy(spec.task.run):
            run = with_stop_policy(spec.task.run, policy)
            spec = replace(spec, task=replace(spec.task, run=run))
        name = stack_name(self.view, service)
        stack = self.view.named(Stack, name) if name else None
        is_preview = stack is not None and stack.preview is not None
        is_confined = is_preview or revision.is_confined
        if spec.task.run.pre_stop != revision.spec.task.run.pre_stop:
            # These hooks change without new tasks, so they may have another author.
            newest = newest_of(self.view, task.service_id, task.revision)
            is_confined |= newest is not None and newest.is_confined
        return Assignment(
            task=task, spec=spec, stack=name, is_preview=is_preview, is_confined=is_confined
        )

    def stop_policy(self, task: Task) -> StopPolicy | None:
        """How a task should be stopped, by the service's newest spec."""
        spec = spec_of(self.view, task.service_id, task.revision)
        return None if spec is None else stop_policy(spec.task.run)

    def file(self, kind: FileKind, id_: str) -> FileDependency | None:
        """A config or a secret."""
        is_config = kind is FileKind.CONFIG
        row = self.view.get(Config, id_) if is_config else self.view.get(Secret, id_)
        if row is None:
            return None
        return FileDependency(
            id=row.id,
            name=row.name,
            kind=kind,
            data=row.spec.data,
            is_template=row.spec.is_template,
        )

    def login(self, server: str, stack: str) -> RegistryLogin | None:
        """The login that a stack uses at a registry."""
        name = login_for((row.name for row in self.view.all(Registry)), server, stack)
        row = None if name is None else self.view.named(Registry, name)
        if row is None:
            return None
        return RegistryLogin(server=row.name, username=row.username, password=row.password)
