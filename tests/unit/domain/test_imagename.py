"""Tests for parsing image references according to Docker's rules."""

from __future__ import annotations

import pytest

from skep.domain.spec.imagename import (
    ImageName,
    parse_image,
    registry_of,
    with_digest,
    without_digest,
)
from skep.errors import Rejected

DIGEST = "sha256:" + "0123456789abcdef" * 4


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "server", "repository", "tag", "digest"),
    [
        ("nginx", "docker.io", "library/nginx", "latest", ""),
        ("nginx:1.25", "docker.io", "library/nginx", "1.25", ""),
        ("team/app:2", "docker.io", "team/app", "2", ""),
        ("docker.io/nginx", "docker.io", "library/nginx", "latest", ""),
        ("index.docker.io/nginx", "docker.io", "library/nginx", "latest", ""),
        ("docker.io/team/app", "docker.io", "team/app", "latest", ""),
        ("localhost/app", "localhost", "app", "latest", ""),
        ("localhost:5000/app:x", "localhost:5000", "app", "x", ""),
        ("reg:5000/a/b/c:1.0_rc-1", "reg:5000", "a/b/c", "1.0_rc-1", ""),
        ("reg.example.com/a", "reg.example.com", "a", "latest", ""),
        ("Registry/a", "Registry", "a", "latest", ""),
        ("[2001:db8::1]:5000/a:b", "[2001:db8::1]:5000", "a", "b", ""),
        ("127.0.0.1/a__b/c--d.e", "127.0.0.1", "a__b/c--d.e", "latest", ""),
        (f"nginx@{DIGEST}", "docker.io", "library/nginx", "", DIGEST),
        (f"reg.io:1/a:t@{DIGEST}", "reg.io:1", "a", "t", DIGEST),
        # A name without a slash never contains a registry address.
        ("localhost", "docker.io", "library/localhost", "latest", ""),
        ("localhost:5000", "docker.io", "library/localhost", "5000", ""),
    ],
)
def test_parse_image_splits_server_repository_tag_and_digest(
    text: str, server: str, repository: str, tag: str, digest: str
) -> None:
    name = parse_image(text)
    assert name == ImageName(server=server, repository=repository, tag=tag, digest=digest)
    assert parse_image(name.text) == name
    assert parse_image(name.familiar) == name
    assert registry_of(text) == server


@pytest.mark.parametrize(
    ("text", "familiar", "qualified"),
    [
        ("nginx", "nginx:latest", "docker.io/library/nginx:latest"),
        ("team/app:2", "team/app:2", "docker.io/team/app:2"),
        ("r.io/a", "r.io/a:latest", "r.io/a:latest"),
        (f"a:1@{DIGEST}", f"a:1@{DIGEST}", f"docker.io/library/a:1@{DIGEST}"),
    ],
)
def test_familiar_and_fully_qualified_forms(text: str, familiar: str, qualified: str) -> None:
    assert parse_image(text).familiar == familiar
    assert parse_image(text).text == qualified


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "lowercase"),
        ("Nginx", "lowercase"),
        ("a/B", "lowercase"),
        ("a//b", "lowercase"),
        ("a...b", "lowercase"),
        ("r.io/", "lowercase"),
        ("nginx:", "invalid tag"),
        ("nginx:a b", "invalid tag"),
        ("nginx:" + "t" * 129, "invalid tag"),
        ("nginx@sha256:12", "invalid digest"),
        ("nginx@", "invalid digest"),
        ("-bad-.io/a", "invalid registry address"),
        ("reg:port/a", "invalid registry address"),
        ("r.io/" + "a" * 251, "must be at most 255"),
    ],
)
def test_invalid_reference_is_rejected(text: str, message: str) -> None:
    with pytest.raises(Rejected, match=message):
        parse_image(text)
    assert registry_of(text) == ""


def test_with_digest_matches_docker_format() -> None:
    assert with_digest("nginx", DIGEST) == f"nginx:latest@{DIGEST}"
    assert with_digest("docker.io/team/app:2", DIGEST) == f"team/app:2@{DIGEST}"
    assert with_digest("a release, not an image", "") == "a release, not an image"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("nginx", "nginx"),
        (f"reg:5000/web:1@{DIGEST}", "reg:5000/web:1"),
        (f"reg:5000/web@{DIGEST}", f"reg:5000/web@{DIGEST}"),
    ],
)
def test_without_digest_strips_digest_only_if_tagged(text: str, expected: str) -> None:
    assert without_digest(text) == expected


@pytest.mark.slow
@pytest.mark.parametrize("registry", ["skep.internal", "ghcr.io", "localhost", "docker.io"])
@pytest.mark.parametrize("prefix", ["docker.io", "index.docker.io", "library", "docker.io/library"])
def test_registry_cannot_follow_a_docker_hub_prefix(prefix: str, registry: str) -> None:
    with pytest.raises(Rejected, match=f"'{registry}' is a registry"):
        parse_image(f"{prefix}/{registry}/bank/web:1")


@pytest.mark.parametrize("server", ["SKEP.internal", "skep.internal:443"])
def test_builtin_registry_has_one_spelling(server: str) -> None:
    with pytest.raises(Rejected, match="must be written as"):
        parse_image(f"{server}/bank/web:1")


@pytest.mark.parametrize("text", ["library/bank/web", "my.app", "mirror.example.com/ghcr.io/a/b"])
def test_familiar_form_names_the_same_image(text: str) -> None:
    assert parse_image(parse_image(text).familiar) == parse_image(text)
