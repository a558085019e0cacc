"""Tests for comparing two digests by the platforms that a service can use."""

from __future__ import annotations

import json

import pytest

from skep.domain.base import Pairs, pairs, replace
from skep.domain.digest import compute_digest
from skep.domain.image_platforms import is_same_image
from skep.domain.manifest import parse_platforms
from skep.domain.spec.service import (
    DOCKER,
    Placement,
    Platform,
    RunSpec,
    ServiceSpec,
    TaskSpec,
)
from tests.unit.manager.build import node

A, B, C = (compute_digest(text) for text in (b"a", b"b", b"c"))
ANYWHERE = Placement()


def platforms(text: str) -> Pairs:
    """Parse text such as "amd64=a arm/v7=b"."""
    entries = (entry.split("=") for entry in text.split())
    return pairs((name, digest) for name, digest in entries)


def is_same(old: str, new: str, machines: str, placement: Placement = ANYWHERE) -> bool:
    run = RunSpec(image="db", image_digest=A, image_platforms=platforms(old))
    spec = ServiceSpec(name="db", task=TaskSpec(run=run, engine=DOCKER, placement=placement))
    description = replace(node().description, engines=(DOCKER,), os="linux")
    nodes = [node(arch, description=replace(description, arch=arch)) for arch in machines.split()]
    return is_same_image(spec, B, platforms(new), nodes)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new", "machines", "expected"),
    [
        ("amd64=a s390x=b", "amd64=a s390x=c", "x86_64", True),
        ("amd64=a s390x=b", "amd64=a s390x=c", "x86_64 s390x", False),
        ("amd64=a s390x=b", "amd64=c s390x=b", "x86_64", False),
        ("amd64=a", "amd64=a arm64=b", "x86_64", True),
        ("amd64=a", "amd64=a arm64=b", "x86_64 aarch64", False),
        ("amd64=a arm64=b", "amd64=a", "x86_64 aarch64", False),
        ("amd64=a s390x=b", "amd64=a s390x=c", "x86_64 aarch64", True),
        ("arm64=a", "arm64/v8=a amd64=b", "aarch64", True),
        ("amd64=a amd64/v3=b", "amd64=a amd64/v3=c", "x86_64", False),
        ("arm/v6=a arm/v7=b", "arm/v6=c arm/v7=b", "armv7l", True),
        ("arm/v6=a arm/v7=b", "arm/v6=c arm/v7=b", "armv6l", False),
        ("arm/v7=a amd64=b", "arm/v7=c amd64=b", "aarch64 x86_64", False),
        ("arm/v7=a arm64=b", "arm/v7=c arm64=b", "aarch64", True),
        ("= amd64=a", "amd64=a", "aarch64", True),
        ("= amd64=a", "amd64=b", "aarch64", False),
        ("amd64=a =b", "amd64=a =c", "x86_64", False),
        ("amd64=", "amd64=", "x86_64", False),
        ("", "", "x86_64", False),
        ("amd64=a", "", "x86_64", False),
    ],
)
def test_only_the_platforms_of_nodes_count(
    old: str, new: str, machines: str, expected: bool
) -> None:
    assert is_same(old, new, machines) is expected


@pytest.mark.parametrize(
    "placement",
    [
        Placement(platforms=(Platform(os="linux", arch="amd64"),)),
        Placement(constraints=("node.platform.arch == x86_64",)),
    ],
)
def test_nodes_that_the_service_cannot_use_do_not_count(placement: Placement) -> None:
    assert is_same("amd64=a arm64=b", "amd64=a arm64=c", "x86_64 aarch64", placement)
    assert not is_same("amd64=a arm64=b", "amd64=c arm64=b", "x86_64 aarch64", placement)


def index(*entries: tuple[str, str]) -> bytes:
    fields = ("os", "architecture", "variant")
    manifests = [
        {"digest": digest, "size": 1, "platform": dict(zip(fields, name.split("/"), strict=False))}
        for name, digest in entries
    ]
    return json.dumps({"manifests": manifests}).encode()


def test_platforms_omit_attestations_and_other_systems() -> None:
    entries = ("linux/arm/v7", A), ("unknown/unknown", B), ("windows/amd64", C)
    assert parse_platforms(index(*entries)) == (("arm/v7", A),)


def test_every_manifest_of_a_repeated_platform_counts() -> None:
    choices = (A, B), (A, C), (C, B)
    indexes = (index(*(("linux/amd64", digest) for digest in pair)) for pair in choices)
    assert len(set(map(parse_platforms, indexes))) == len(choices)
