"""Configs, secrets and registry credentials used by this worker's tasks.

They are sent by the leader and held only in memory. The agent updates them before calling an engine
that needs them.
"""

from __future__ import annotations

from skep.domain.messages.session import (
    AssignmentKind,
    AssignmentSet,
    FileDependency,
    RegistryCredentials,
)


class Dependencies:
    """In-memory store of task dependencies.

    `files` is keyed by config or secret ID. `logins` is keyed by credential name, such as
    "docker.io" or "shop*@registry.example.com:5000".
    """

    def __init__(self) -> None:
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

    def clear(self) -> None:
        """Remove all files and credentials."""
        self.files, self.logins = {}, {}
