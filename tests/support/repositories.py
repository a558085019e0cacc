"""Shorthands for reading Git repositories as managers do."""

from __future__ import annotations

from collections.abc import Sequence
from unittest import mock

from skep.manager.controllers.git.adapters import reader
from skep.manager.controllers.git.adapters.child import ChildRepositories
from skep.manager.controllers.git.core.repositories import Head, ReadRequest, ReadResult, Remote
from skep.manager.controllers.git.core.stack_files import read_stack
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


def read_in_process(remote: Remote) -> ReadResult:
    """Run the child's code in this process, which is faster, and lets a test patch it."""
    with mock.patch.object(reader, "_report") as report:
        reader.read(build_request(remote), read_stack)
    result: ReadResult = report.call_args.args[1]
    return result


def get_image(result: ReadResult) -> str:
    """Return the image of the only service in a successful result."""
    assert result.stack is not None, result
    assert result.stack.spec is not None, result
    [service] = result.stack.spec.services
    return service.task.run.image
