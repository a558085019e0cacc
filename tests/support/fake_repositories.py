"""A Git server for clusters on virtual time, in place of the child process that reads it."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Callable, Mapping, Sequence
from functools import partial

import pytest

from skep.domain.base import replace
from skep.domain.rows.git import GitSource, GitSpec
from skep.manager.controllers.git.adapters import child
from skep.manager.controllers.git.core.repositories import (
    CommitStack,
    Head,
    ReadRequest,
    ReadResult,
    Remote,
)
from skep.manager.controllers.git.core.stack_files import read_stack
from skep.manager.controllers.git.core.tree import TreeEntry
from skep.manager.database.store.core.transaction import Transaction

REFERENCE = "refs/heads/main"
TIMEOUT_S = 30.0


class _Files:
    """The objects of a commit. An object's ID is its path."""

    def __init__(self, files: Mapping[str, str]) -> None:
        self._files = {f"/{path}".encode(): text.encode() for path, text in files.items()}

    def list_tree(self, object_id: bytes) -> Mapping[bytes, TreeEntry]:
        prefix = object_id + b"/"
        paths = (path.removeprefix(prefix) for path in self._files if path.startswith(prefix))
        return {
            name: TreeEntry(0o040000 if slash else 0o100644, prefix + name)
            for name, slash, _ in (path.partition(b"/") for path in paths)
        }

    def read_blob(self, object_id: bytes) -> bytes:
        return self._files[object_id]


class FakeRepositories:
    """One repository for each stack, named like the stack."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.heads: dict[str, str] = {}
        self.error = ""
        """The error of every request."""
        self.hanging: set[str] = set()
        self.delay_s = 0.1
        """The time between the lookup of a reference and the response."""
        self.polls: list[int] = []
        """The size of each batch."""
        self.reads = 0
        self._commits: dict[str, Callable[[ReadRequest], CommitStack]] = {}
        patch.setattr(child, "ChildRepositories", lambda: self)

    def push(self, content: CommitStack | Mapping[str, str], name: str = "shop") -> str:
        """Add a commit that has a stack or files, and return its ID."""
        commit = self.heads[name] = hashlib.sha256(b"%d" % len(self._commits)).hexdigest()[:40]
        if isinstance(content, CommitStack):
            self._commits[commit] = lambda _: content
        else:
            self._commits[commit] = partial(read_stack, _Files(content), b"")
        return commit

    def follow(self, tx: Transaction, name: str = "shop", owner: str = "admin admin") -> None:
        """Start, resume or retry following, with the current commit confirmed."""
        spec = GitSpec(url=f"https://git.example.com/{name}", reference=REFERENCE, prune=True)
        commit = self.heads.get(name, "")
        if (old := tx.get(GitSource, name)) is None:
            tx.create(GitSource(id=name, spec=spec, owner=owner, confirmed_commit=commit))
        else:
            old = replace(old, generation=old.generation + 1, paused_by="", poll_error="")
            tx.update(replace(old, confirmed_commit=commit))

    async def poll(self, remotes: Sequence[Remote]) -> Sequence[Head]:
        """Implement `Repositories.poll`."""
        self.polls.append(len(remotes))
        return await self._look_up(remotes)

    async def read(self, request: ReadRequest) -> ReadResult:
        """Implement `Repositories.read`."""
        self.reads += 1
        (head,) = await self._look_up([request.remote])
        if head.error or head.commit == request.known_commit:
            return ReadResult(head=head)
        stack, date = self._commits[head.commit](request), [*self._commits].index(head.commit) + 1
        return ReadResult(head=head, subject="Change it", committed_at_s=date, stack=stack)

    async def _look_up(self, remotes: Sequence[Remote]) -> list[Head]:
        names = [remote.spec.url.rpartition("/")[2] for remote in remotes]
        heads = [self._find_head(name) for name in names]
        await asyncio.sleep(TIMEOUT_S if self.hanging.intersection(names) else self.delay_s)
        return heads

    def _find_head(self, name: str) -> Head:
        if self.error or name in self.hanging:
            return Head(error=self.error or "timed out")
        if name not in self.heads:
            return Head(error="branch main not found")
        return Head(commit=self.heads[name], reference=REFERENCE)


def request_poll(tx: Transaction, name: str = "shop") -> None:
    """Do what a webhook does."""
    if source := tx.get(GitSource, name):
        tx.update(replace(source, poll_requested_at_ns=tx.now_ns))
