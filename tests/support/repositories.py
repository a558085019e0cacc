"""Shorthands for reading Git repositories through real child processes."""

from __future__ import annotations

from collections.abc import Sequence

from skep.manager.controllers.git.adapters.child import ChildRepositories
from skep.manager.controllers.git.core.repositories import Head, ReadRequest, ReadResult, Remote
from skep.runtime import fastloop


def compose(image: str) -> str:
    """Return a stack file that ends inside its only service."""
    return f"services:\n  web:\n    image: {image}\n"


def build_request(remote: Remote, known_commit: str = "") -> ReadRequest:
    """Return a request for the stack "shop"."""
    return ReadRequest(
        remote=remote,
        stack="shop",
        default_engine="docker",
        has_containers=True,
        known_commit=known_commit,
    )


def poll(*remotes: Remote) -> Sequence[Head]:
    """Poll on the event loop that managers use."""
    with fastloop.runner() as runner:
        return runner.run(ChildRepositories().poll(remotes))


def read(remote: Remote, known_commit: str = "") -> ReadResult:
    """Read on the event loop that managers use."""
    with fastloop.runner() as runner:
        return runner.run(ChildRepositories().read(build_request(remote, known_commit)))


def get_image(result: ReadResult) -> str:
    """Return the image of the only service in a successful result."""
    assert result.stack is not None, result
    assert result.stack.spec is not None, result
    [service] = result.stack.spec.services
    return service.task.run.image
