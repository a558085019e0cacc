"""Tests for parsing image metadata and checking architectures."""

from __future__ import annotations

import json
from typing import Any

import msgspec
import pytest

from skep.domain.base import SECOND_NS
from skep.domain.spec.imagename import parse_image
from skep.domain.spec.service import HealthCheck
from skep.worker.engine.docker.core.image import ImageInfo, can_run_on, parse_image_info

WEB = parse_image("web:1")
ONE, TWO = f"sha256:{'1' * 64}", f"sha256:{'2' * 64}"


def read(reference: str = "web:1", **inspected: Any) -> ImageInfo:
    return parse_image_info(json.dumps({"Id": ONE, **inspected}).encode(), parse_image(reference))


def test_image_with_minimal_metadata() -> None:
    bare = ImageInfo(id=ONE, reference="web:1")
    assert read() == bare
    assert read(Config=None, RepoDigests=None, RepoTags=["web:1"]) == bare
    empty = {"Cmd": None, "Entrypoint": None, "ExposedPorts": None, "Labels": None, "Env": None}
    assert read(Config=empty) == bare


def test_response_without_image_id_is_a_decode_error() -> None:
    with pytest.raises(msgspec.DecodeError):
        parse_image_info(b'{"message": "no"}', WEB)


def test_podman_top_level_health_check_is_parsed() -> None:
    check = {"Test": ["CMD", "true"], "Retries": 9}
    response = {"Id": "12ab", "Config": {"Cmd": ["web"]}, "Healthcheck": check}
    facts = parse_image_info(json.dumps(response).encode(), WEB)
    assert (facts.id, facts.health) == ("sha256:12ab", HealthCheck(test=("CMD", "true"), retries=9))


def test_digest_is_taken_from_requested_repository() -> None:
    digests = [f"other@{TWO}", "<none>@<none>", f"web@{ONE}", f"web@{TWO}"]
    assert read(RepoDigests=digests).digest == ONE
    assert read(f"web@{TWO}", RepoDigests=digests).digest == TWO
    # Podman's format.
    assert read(RepoDigests=[f"docker.io/library/web@{TWO}"]).digest == TWO
    assert read(RepoDigests=[f"other@{TWO}"]).digest == ""
    # A multi-platform image has the digest of its index.
    digests = [f"docker.io/library/web@{digest}" for digest in (ONE, TWO)]
    assert read(RepoDigests=digests, Digest=ONE).digest == TWO
    assert read(RepoDigests=digests[:1], Digest=ONE).digest == ONE


@pytest.mark.parametrize(
    ("healthcheck", "health"),
    [
        (None, None),
        ({}, None),
        ({"Test": []}, None),
        ({"Test": [""]}, None),
        ({"Test": ["NONE"]}, HealthCheck(test=("NONE",))),
        ({"Test": ["CMD-SHELL", "x"]}, HealthCheck(test=("CMD-SHELL", "x"))),
        (
            {
                "Test": ["CMD", "x"],
                "Interval": SECOND_NS,
                "Timeout": 2 * SECOND_NS,
                "StartPeriod": 3 * SECOND_NS,
                "StartInterval": 4 * SECOND_NS,
                "Retries": 5,
            },
            HealthCheck(
                test=("CMD", "x"),
                interval_ns=SECOND_NS,
                timeout_ns=2 * SECOND_NS,
                start_period_ns=3 * SECOND_NS,
                start_interval_ns=4 * SECOND_NS,
                retries=5,
            ),
        ),
    ],
)
def test_image_health_check_is_parsed(healthcheck: object, health: HealthCheck | None) -> None:
    assert read(Config={"Healthcheck": healthcheck}).health == health


@pytest.mark.parametrize(
    ("image", "node", "handlers", "runs"),
    [
        ("amd64", "amd64", (), True),
        ("amd64", "x86_64", (), True),
        ("arm64", "amd64", (), False),
        ("arm64", "amd64", ("status", "qemu-aarch64"), True),
        ("arm64", "amd64", ("qemu-s390x", "python3.11"), False),
        ("386", "amd64", (), True),
        ("arm", "arm64", (), True),
        ("arm64", "arm", (), False),
        ("", "amd64", (), True),
        ("amd64", "", (), True),
    ],
)
def test_architecture_compatibility(
    image: str, node: str, handlers: tuple[str, ...], *, runs: bool
) -> None:
    assert can_run_on(image, node, handlers) is runs
