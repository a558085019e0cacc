"""What the API passes to the handlers of optional features."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from skep.domain.base import Struct
from skep.domain.identity import current_caller
from skep.domain.rows.users import User
from skep.manager.cluster.delegation import Connect
from skep.manager.cluster.leader.client import LeaderClient
from skep.manager.cluster.nodeproxy.exec import ExecProxy
from skep.manager.database.store.store import Store
from skep.manager.workloads.authorization.core.audit import RecordCall
from skep.manager.workloads.authorization.core.permissions import limited_user
from skep.runtime.env import Env


class ApiContext(NamedTuple):
    """The parts of a manager that are available to a feature's API handlers."""

    env: Env
    store: Store
    leader: LeaderClient
    note: RecordCall
    execs: ExecProxy
    mutate: Callable[[Callable[..., Any], Struct], Awaitable[Any]]
    """Commits a mutation function for a request, and returns its response. Like any other write,
    it is authorized, audited and deduplicated by request ID.
    """
    connect: Connect

    @property
    def user(self) -> User | None:
        """The caller, if their role is limited. Raises CallError if the user has been removed."""
        return limited_user(self.store.tables, current_caller.get())
