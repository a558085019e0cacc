"""A support bundle keeps what Skep wrote, and nothing that a task or a user could have inserted."""

from __future__ import annotations

import pytest

from skep.domain.base import Struct
from skep.domain.rows.nodes import NodeDescription
from skep.domain.spec.service import RunSpec
from skep.support.phrases import REDACTED, Phrases
from skep.support.redaction import redact, redact_log_line

HEADER = "at=2026-01-02T03:04:05.678Z level=INFO from=skep.worker.main "


@pytest.fixture(scope="module")
def phrases() -> Phrases:
    return Phrases()


@pytest.mark.slow
@pytest.mark.parametrize(
    "line",
    [
        f"{HEADER}task=abc from=starting to=running",
        f"{HEADER}link closed node=m1 peer=2 why=Connection refused",
        f"{HEADER}task=abc watchdog not started why=No space left on device",
        '  File "/opt/skep/lib/site/skep/worker/main.py", line 12, in run',
    ],
)
def test_own_log_lines_are_unchanged(phrases: Phrases, line: str) -> None:
    assert redact_log_line(line, phrases) == line


@pytest.mark.parametrize("secret", ["hunter2", "admin", "918273", "https://a:b@example.com/x"])
@pytest.mark.parametrize(
    "template",
    [
        HEADER + "task=abc why={}",
        HEADER + "task=abc why=Connection refused: {}",
        HEADER + "task=abc why=failed node={}",
        HEADER + "password={}",
        HEADER + "login with {} failed",
        "level=INFO from=apprise node={}",
        "node={}",
        "ValueError: {}",
    ],
)
def test_inserted_text_is_removed(phrases: Phrases, template: str, secret: str) -> None:
    assert secret not in redact_log_line(template.format(secret), phrases)


def test_new_fields_are_redacted_by_default(phrases: Phrases) -> None:
    class Future(Struct, frozen=True):
        name: str
        webhook: str
        blob: bytes

    redacted = redact(Future("a", "b", b"c"), phrases)
    assert redacted == {"name": "a", "webhook": REDACTED, "blob": REDACTED}


def test_environment_keeps_only_its_names(phrases: Phrases) -> None:
    run = redact(RunSpec(image="db:1", env=(("PASSWORD", "x"),), args=("-px",)), phrases)
    assert isinstance(run, dict)
    assert (run["image"], run["env"], run["args"]) == ("db:1", {"PASSWORD": REDACTED}, [REDACTED])


def test_engine_labels_keep_only_their_names(phrases: Phrases) -> None:
    attributes = (("docker.storage", "overlay2"), ("engine.labels.token", "canary"))
    node = redact(NodeDescription(hostname="w1", attributes=attributes), phrases)
    assert isinstance(node, dict)
    assert node["attributes"] == {"docker.storage": "overlay2", "engine.labels.token": REDACTED}
