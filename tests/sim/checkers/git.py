"""Checks deploys from Git against what users did, and not against Skep's records of attempts."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from skep.domain.rows.git import GIT_DEPLOY, GitSource, GitState
from skep.domain.rows.stacks import Stack, StackRevision
from skep.domain.spec.service import StackSpec
from skep.manager.database.store.core.tables import View
from skep.manager.workloads.stacks.core.following import status
from tests.sim.cluster.operator_services import VARIABLE


def mark_of(spec: StackSpec) -> str:
    """Return the name of the release that a stack's only service has."""
    return dict(spec.services[0].task.run.env)[VARIABLE]


class GitChecker:
    """Calls `fail` with the violations of one stack."""

    def __init__(self, fail: Callable[[str], None], stack: str) -> None:
        self.marks: dict[str, str] = {}
        """The release that each commit defines."""
        self.allowed: Counter[str] = Counter()
        """How often the branch has changed to each release, or a user has requested it."""
        self.manual_revision = 0
        """The revision of a manual deploy, until a user resumes following."""
        self._fail, self._stack = fail, stack
        self._version = 0
        self._released: dict[int, str] = {}

    def check(self, view: View, version: int, now_ns: int) -> None:
        """Check the latest committed state."""
        if version <= self._version:
            return
        self._version = version
        for row in view.all(StackRevision):
            if GIT_DEPLOY in row.author and not row.is_automatic:
                self._check_release(row)
        source, stack = view.get(GitSource, self._stack), view.named(Stack, self._stack)
        if source is None or stack is None:
            return
        result = status.evaluate_source(view, source, now_ns)
        if result.state is GitState.FOLLOWING and self.marks[result.commit] != mark_of(stack.spec):
            self._fail(f"{self.marks[result.commit]} is reported as deployed, but is not running")

    def _check_release(self, row: StackRevision) -> None:
        if row.number in self._released:
            return
        mark = self._released[row.number] = mark_of(row.spec)
        if mark != self.marks[row.git_commit]:
            self._fail(f"revision {row.number} does not have the stack of its commit")
        if list(self._released.values()).count(mark) > self.allowed[mark]:
            self._fail(f"{mark} is released again without a change or a request")
        if 0 < self.manual_revision < row.number:
            self._fail(f"{mark} is released although following is paused")
