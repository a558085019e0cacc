"""Tests for pull decisions, progress messages, and errors."""

from __future__ import annotations

import json

import pytest

from skep.domain.messages.session import RegistryCredentials
from skep.domain.spec.container import PullPolicy
from skep.domain.spec.imagename import parse_image
from skep.errors import Rejected, Retryable
from skep.worker.engine.docker.core.pull import (
    REASON_LIMIT,
    PullDecision,
    PullProgress,
    decide_pull,
    read_line,
    translate_pull_error,
)

USE, PULL, REFUSE = PullDecision.USE, PullDecision.PULL, PullDecision.REFUSE
LOGIN = RegistryCredentials(server="r.example.com", username="keeper", password="honey")


@pytest.mark.parametrize(
    ("policy", "present", "present_pinned", "missing"),
    [
        (PullPolicy.MISSING, USE, USE, PULL),
        (PullPolicy.ALWAYS, PULL, USE, PULL),
        (PullPolicy.NEVER, USE, USE, REFUSE),
    ],
)
def test_pull_policy_decision(
    policy: PullPolicy, present: PullDecision, present_pinned: PullDecision, missing: PullDecision
) -> None:
    assert decide_pull(policy, is_present=True, is_pinned=False) is present
    assert decide_pull(policy, is_present=True, is_pinned=True) is present_pinned
    for is_pinned in (True, False):
        assert decide_pull(policy, is_present=False, is_pinned=is_pinned) is missing


def line(status: str, layer: str = "", current: int = 0, total: int = 0) -> bytes:
    detail = {"current": current, "total": total} if total else {}
    return json.dumps({"status": status, "id": layer, "progressDetail": detail}).encode()


def progress_messages(*lines: bytes) -> list[str]:
    progress = PullProgress("web:1")
    messages = [progress.text]
    for raw_line in lines:
        progress.update(read_line(raw_line))
        if progress.text != messages[-1]:
            messages.append(progress.text)
    return messages


def test_pull_progress_messages() -> None:
    assert progress_messages(
        line("Pulling from web", "1"),
        line("Already exists", "a"),
        line("Pulling fs layer", "b"),
        line("Pulling fs layer", "c"),
        line("Pulling fs layer", "d"),
        line("Downloading", "b", 5_000_000, 20_000_000),
        line("Downloading", "c", 0, 100_000_000),
        line("Downloading", "c", 50_000_000, 100_000_000),
        line("Verifying Checksum", "b"),
        line("Download complete", "b"),
        line("Extracting", "b", 1_000_000, 20_000_000),
        line("Downloading", "d", 1_000_000, 2_000_000),
        line("Download complete", "d"),
        line("Download complete", "c"),
        line("Extracting", "c", 10, 100_000_000),
        line("Pull complete", "c"),
        line("Digest: sha256:12"),
    ) == [
        "pulling web:1",
        "pulling web:1: 25 % of 20 MB and 2 more layers",
        "pulling web:1: 4 % of 120 MB and 1 more layer",
        "pulling web:1: 45 % of 120 MB and 1 more layer",
        "pulling web:1: 58 % of 120 MB and 1 more layer",
        "pulling web:1: 58 % of 122 MB",
        "pulling web:1: 59 % of 122 MB",
        "pulling web:1: unpacking 122 MB",
    ]


def test_a_small_layer_may_arrive_before_its_size_is_known() -> None:
    assert progress_messages(
        line("Pulling fs layer", "a"),
        line("Download complete", "a"),
    ) == ["pulling web:1", "pulling web:1: unpacking"]


def test_error_is_parsed_from_progress_line() -> None:
    failed = read_line(b'{"errorDetail":{"message":"no"},"error":"no"}\r\n')
    assert failed.error == "no"


NOT_THERE = "manifest for r.example.com/web:1 not found: manifest unknown: manifest unknown"
GET = 'Get "https://r.example.com/v2/": '


@pytest.mark.parametrize(
    ("message", "kind", "part"),
    [
        (NOT_THERE, Rejected, "registry r.example.com has no such image"),
        ("name unknown: repository name not known to registry", Rejected, "has no such image"),
        (
            "no matching manifest for linux/amd64 in the manifest list entries",
            Rejected,
            "is not built for this node's architecture",
        ),
        (
            "write /var/lib/docker/tmp/GetImageBlob1: no space left on device",
            Retryable,
            "no space left on this node's disk",
        ),
        (f"{GET}dial tcp: lookup r.example.com: no such host", Retryable, "cannot reach registry"),
        (f"{GET}dial tcp 10.0.0.1:443: i/o timeout", Retryable, "cannot reach registry"),
        (f"{GET}context deadline exceeded", Retryable, "cannot reach registry"),
        (f"{GET}EOF", Retryable, "cannot reach registry"),
        ("received unexpected HTTP status: 502 Bad Gateway", Retryable, "cannot reach registry"),
        ("toomanyrequests: You have reached your pull rate limit", Retryable, "too many requests"),
        (f"{GET}x509: certificate has expired", Retryable, "is not trusted"),
        (f"{GET}http: server gave HTTP response to HTTPS client", Retryable, "is not trusted"),
        ("something else", Retryable, 'image "r.example.com/web:1": something else'),
    ],
)
def test_pull_errors_are_classified(message: str, kind: type[Exception], part: str) -> None:
    error = translate_pull_error(message, parse_image("r.example.com/web:1"), None)
    assert isinstance(error, kind)
    assert part in str(error)


DENIALS = (
    f"{GET}unauthorized: authentication required",
    f"{GET}no basic auth credentials",
    "pull access denied for r.example.com/web, repository does not exist or may require "
    "'docker login': denied: requested access to the resource is denied",
    "Head https://r.example.com/v2/web/manifests/1: denied: access forbidden",
    "unauthorized: incorrect username or password",
)


@pytest.mark.parametrize("message", DENIALS)
def test_access_denied_error_names_registry_and_remedy(message: str) -> None:
    image = parse_image("r.example.com/web:1")
    anonymous = translate_pull_error(message, image, None)
    assert isinstance(anonymous, Retryable)
    assert str(anonymous) == (
        'image "r.example.com/web:1": image requires authentication; run \'skep registry login '
        "r.example.com'"
    )
    rejected = translate_pull_error(message, image, LOGIN)
    assert isinstance(rejected, Rejected)
    assert "registry r.example.com rejected the credentials of 'keeper'" in str(rejected)
    assert "honey" not in str(rejected)


def test_docker_hub_error_covers_missing_and_private_images() -> None:
    error = translate_pull_error(DENIALS[2], parse_image("nosuchimage"), None)
    assert str(error) == (
        'image "nosuchimage:latest": image does not exist or requires authentication; run \'skep '
        "registry login docker.io'"
    )


def test_image_name_does_not_affect_error_classification() -> None:
    message = 'Get "https://r.example.com/v2/x509/unauthorized/manifests/denied:": EOF'
    error = translate_pull_error(
        message, parse_image("r.example.com/x509/unauthorized:denied"), None
    )
    assert "cannot reach registry" in str(error)


def test_long_engine_messages_are_truncated() -> None:
    assert len(str(translate_pull_error("x" * 5000, parse_image("web"), None))) < REASON_LIMIT + 50
