"""Checks that a worker reports only on itself, and that no malformed value from it is stored."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Callable, Sequence

from skep.domain.base import NodeId, SessionId
from skep.domain.identity import Caller, Role
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Config, Registry, Secret, Service, Task
from skep.domain.rows.stacks import Stack
from skep.domain.rows.users import User
from skep.domain.tasktext import reveal
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.transaction import Transaction

OTHER_NODE = "a task of another node"
MALFORMED = "malformed value from a worker"

_TEXT_LIMIT = 1000
_DIGEST = re.compile(r"(sha256:[0-9a-f]{64})?")
_VOLUME_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]*")
_NOT_FOR_WORKERS = (Config, Registry, Secret, Service, Stack, User)


class ReportChecker:
    """Calls `fail` with violations."""

    def __init__(self, fail: Callable[[str], None]) -> None:
        self._fail = fail
        self.sessions: dict[SessionId, NodeId | None] = {}
        """Node of each session. If a session was not registered here, the first node seen is
        used.
        """

    def check_transaction(self, tx: Transaction, caller: Caller | None) -> None:
        """Check a finished transaction, if a worker requested it."""
        if caller is None or caller.identity.role is not Role.WORKER:
            return
        for old, new in tx.rows():
            row = new or old
            is_other_node = isinstance(row, Node) and row.id != caller.identity.name
            if row is not None and (is_other_node or isinstance(row, _NOT_FOR_WORKERS)):
                self._fail(f"worker {caller.identity.name} changes {type(row).__name__} {row.id}")

    def applied(self, changes: Sequence[Change]) -> None:
        """Check a command that is applied for the first time."""
        for change in changes:
            match row := change.row:
                case Task():
                    self._check_status(row)
                case Node() if not _is_address(row.description.address) and row.runs_tasks:
                    self._reject("address", row.description.address)
                case Service() if not _DIGEST.fullmatch(row.spec.task.run.image_digest):
                    self._reject("digest", row.spec.task.run.image_digest)

    def _check_status(self, task: Task) -> None:
        status = task.status
        if status.session_id is None:
            return
        if (node := self.sessions.setdefault(status.session_id, task.node_id)) != task.node_id:
            self._fail(f"{node} reports {task.name}, {OTHER_NODE}")
        for text in (status.message, status.error, status.written_file):
            if len(text) > _TEXT_LIMIT:
                self._reject("status text", reveal(text))
        for _, name in status.volumes:
            if not _VOLUME_NAME.fullmatch(name):
                self._reject("volume name", name)

    def _reject(self, what: str, value: str) -> None:
        self._fail(f"a {MALFORMED} is stored: {what} {value[:80]!r}")


def _is_address(text: str) -> bool:
    try:
        ipaddress.ip_address(text or "::")
    except ValueError:
        return False
    return "%" not in text
