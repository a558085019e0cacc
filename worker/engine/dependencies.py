"""Configs, secrets and registry credentials used by this worker's tasks.

They are sent by the leader and held only in memory. The agent updates them before calling an engine
that needs them.
"""

from __future__ import annotations

from collections.abc import Sequence

from skep.domain.base import TaskId, replace
from skep.domain.checks.secret_variables import decode_secrets
from skep.domain.messages.session import (
    Assignment,
    AssignmentKind,
    AssignmentSet,
    FileDependency,
    RegistryCredentials,
)
from skep.domain.options.templates import Secrets
from skep.domain.secret_variables import variable_secrets
from skep.errors import Retryable
from skep.worker.engine.core.quoted_values import remove_secrets_from_exit
from skep.worker.engine.protocol import ExistingTask


class SecretStore:
    """The secrets that each task's variables use, from its preparation until it exits.

    Hooks and checks need them while the task stops, when the leader has withdrawn its files.
    `worker/engine/adapters/secret_store.py` also preserves them when the agent restarts.
    """

    def __init__(self) -> None:
        self._tasks: dict[TaskId, Secrets] = {}

    def get(self, task_id: TaskId) -> Secrets:
        """Return a task's secrets by key. The result is empty if it has none."""
        return self._tasks.get(task_id, {})

    def list_tasks(self) -> list[TaskId]:
        """Return the tasks that have secrets."""
        return list(self._tasks)

    def save(self, task_id: TaskId, secrets: Secrets) -> None:
        """Store a task's secrets. Raises Rejected or OSError on failure."""
        self._tasks[task_id] = secrets

    def remove(self, task_id: TaskId) -> None:
        """Forget a task's secrets, if it has any."""
        self._tasks.pop(task_id, None)

    def adopt(self, tasks: Sequence[ExistingTask]) -> list[ExistingTask]:
        """Return the tasks without secrets in their exit reasons, and forget unneeded secrets."""
        adopted = [
            replace(task, exit=remove_secrets_from_exit(task.exit, self.get(task.task_id)))
            if task.exit
            else task
            for task in tasks
        ]
        for task_id in set(self.list_tasks()) - {task.task_id for task in tasks if not task.exit}:
            self.remove(task_id)
        return adopted


class Dependencies:
    """In-memory store of task dependencies.

    `files` is keyed by config or secret ID. `logins` is keyed by credential name, such as
    "docker.io" or "shop*@registry.example.com:5000". `variables` has each prepared task's copy of
    the secrets that its variables use.
    """

    def __init__(self, variables: SecretStore | None = None) -> None:
        self.variables = variables or SecretStore()
        self.files: dict[str, FileDependency] = {}
        self.logins: dict[str, RegistryCredentials] = {}

    def update(self, change: AssignmentSet) -> None:
        """Apply an assignment set. A complete set replaces all current contents."""
        if change.kind is AssignmentKind.COMPLETE:
            self.clear()
        for id_ in change.files_removed:
            self.files.pop(id_, None)
        self.files.update({file.id: file for file in change.files})
        if change.has_credentials:
            self.logins = {login.server: login for login in change.credentials}

    def provide_variables(self, assignment: Assignment) -> None:
        """Store the secrets that a task's variables use, unless that has been done.

        Raises:
            Rejected: A secret cannot be a variable.
            Retryable: A secret has not been received yet.
        """
        uses = variable_secrets(assignment.spec.task.run)
        if not uses or self.variables.get(assignment.task.id):
            return
        for use in uses.values():
            if use.id not in self.files:
                raise Retryable(f"secret {use.name} has not been received yet")
        contents = {key: self.files[use.id] for key, use in uses.items()}
        self.variables.save(assignment.task.id, decode_secrets(assignment.spec, contents, "spec"))

    def clear(self) -> None:
        """Remove all files and credentials."""
        self.files, self.logins = {}, {}
