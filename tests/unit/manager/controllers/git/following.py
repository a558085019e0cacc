"""A cluster whose stack "shop" follows a fake repository."""

from __future__ import annotations

import pytest

from skep.domain.base import replace
from skep.domain.rows.git import GitAttempt, GitSource, GitStatus
from skep.domain.rows.objects import Config, Secret
from skep.domain.tasktext import reveal
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.stacks.core.following.status import evaluate_source
from tests.sim.environment.world import Violation
from tests.support.fake_repositories import FakeRepositories, request_poll
from tests.support.inprocess.agents import Exit
from tests.support.inprocess.shell import Shell


def compose(version: str = "v1", web: str = "", rest: str = "") -> str:
    """Return a stack file. `web` has more keys for its service, and `rest` is appended."""
    image = "" if "image:" in web else "image: base, "
    return f"services:\n  web: {{{image}command: [serve, {version}], {web}}}\n{rest}"


class Following:
    """Pushes commits, and reads what has become of them. Tasks of version "bad" crash."""

    def __init__(self, shell: Shell, patch: pytest.MonkeyPatch) -> None:
        self.shell, self.cluster = shell, shell.cluster
        self.git = FakeRepositories(patch)
        self.cluster.agents.script(None, Exit(1), command="bad")

    def start(self, text: str = compose(), owner: str = "admin admin", **files: str) -> str:
        """Follow a repository with one commit, and wait for its rollout."""
        commit = self.git.push({"compose.yaml": text, **files})
        self.follow(owner)
        self.wait_for("following")
        return commit

    def follow(self, owner: str = "admin admin", *, accept_new_storage: bool = False) -> None:
        """Start, resume or retry following."""

        def write(tx: Transaction) -> None:
            self.git.follow(tx, owner=owner)
            if accept_new_storage:
                (source,) = tx.all(GitSource)
                tx.update(replace(source, accepts_new_storage=True))

        self.cluster.write(write)
        self.cluster.advance(1.5)

    def push(self, text: str, **files: str) -> str:
        """Push a commit, and give the leader the time that it may take after a webhook."""
        return self.reset(self.git.push({"compose.yaml": text, **files}))

    def reset(self, commit: str) -> str:
        """Point the branch at a commit, like `push`."""
        self.git.heads["shop"] = commit
        self.cluster.write(request_poll)
        self.cluster.advance(2.0)
        return commit

    def wait_for(self, state: str, timeout_s: float = 120.0) -> str:
        """Wait for a `GitState`, and return its message."""
        try:
            self.cluster.wait_until(lambda: self.status.state.value == state, timeout_s)
        except Violation:
            pytest.fail(
                f"not {state}: {self.status.state.value}: {reveal(self.status.message)}", False
            )
        return reveal(self.status.message)

    @property
    def source(self) -> GitSource:
        source = self.cluster.tables.get(GitSource, "shop")
        assert source is not None
        return source

    @property
    def attempt(self) -> GitAttempt:
        assert self.source.attempt is not None
        return self.source.attempt

    @property
    def status(self) -> GitStatus:
        return evaluate_source(self.cluster.tables, self.source, self.cluster.wall_ns())

    @property
    def version(self) -> str:
        """The version in the spec of service "web"."""
        run = self.cluster.service("shop_web").spec.task.run
        return (*run.command, *run.args)[-1]

    @property
    def files(self) -> list[str]:
        """The names of all configs and secrets."""
        rows: list[Config | Secret] = [*self.cluster.all(Config), *self.cluster.all(Secret)]
        return sorted(row.name for row in rows)
