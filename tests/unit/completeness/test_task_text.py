"""Only the listed modules may reveal task text. Each of them must know who will read it."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
_ACCESSORS = {"reveal", "reveal_task_text", "decode_revealed", "_task_text"}

ALLOWED = {
    "skep/domain/tasktext.py": "defines the type",
    "skep/api/codec.py": "defines `decode_revealed`",
    # The manager has already redacted these responses for the caller.
    "skep/client/calls.py": "responses, for the CLI, the web UI and the client's users",
    "skep/client/streams.py": "the same for streams",
    "skep/rpc/jsoncalls.py": "responses in JSON",
    "skep/rpc/protobuf_codec.py": "responses in protobuf",
    "skep/listing/docker.py": "the status of an update in the Docker API",
    "manager/api/dockerapi/core/tasks.py": "tasks in the Docker API",
    "manager/api/dockerapi/core/container_state.py": "containers in the Docker API",
    # These readers have been authorized to reach the task or its files.
    "manager/cluster/leader/client.py": "the error that ends a stream, such as exec",
    "manager/operations/archives/driver.py": "the output of a failed dump, for its client",
    "worker/volumes/adapters/backups/jobs.py": "the same output, as a frame of the export",
    # Only admins read these errors of restic, which are not about a volume.
    "manager/operations/backups/adapters/probes.py": "the test of a destination",
    "manager/operations/recovery/driver.py": "restoring images",
    "skep/machine/recovery.py": "restoring the cluster's database",
    # These modules classify the text.
    "worker/engine/core/causes.py": "returns only a cause",
    "worker/engine/docker/adapters/populate.py": "raises an engine error, which is quoted again",
}


def can_reveal(source: str) -> bool:
    """Return whether a module imports or names anything that reveals task text."""
    if not any(name in source for name in _ACCESSORS):
        return False
    return any(
        getattr(node, part, None) in _ACCESSORS
        for node in ast.walk(ast.parse(source))
        for part in ("id", "attr", "name")
    )


@pytest.mark.slow
def test_only_listed_modules_reveal_task_text() -> None:
    modules = {
        str(path.resolve().relative_to(ROOT.resolve()))
        for package in ("skep", "manager", "worker", "netproxy")
        for path in (ROOT / package).rglob("*.py")
        if can_reveal(path.read_text())
    }
    assert modules == ALLOWED.keys()


@pytest.mark.parametrize(
    "source",
    [
        "from skep.domain.tasktext import reveal as show",
        "tasktext.reveal_task_text(task)",
        "codec.decode_revealed(Task, data)",
        "task.status.error._task_text",
    ],
)
def test_every_accessor_is_detected(source: str) -> None:
    assert can_reveal(source)
