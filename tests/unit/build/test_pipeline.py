"""Tests for selecting the build platform and pruning old local images."""

from __future__ import annotations

import pytest

from skep.build.engine import Engine
from skep.build.local_images import ABANDONED_AFTER_S, RETAINED_IMAGES, outdated_tags
from skep.build.pipeline import select_platform
from skep.build.reporting import Reporter
from skep.errors import OperationError
from skep.stackfile import ImageBuild

WEB = ImageBuild("shop_web", "web", {"context": "."}, "shop/web", "a.yml:1:1")


def platform(engine: str, *nodes: str, build: ImageBuild = WEB) -> str:
    return select_platform(build, Engine("docker", (), {}, engine), set(nodes), Reporter()).platform


def test_build_platform_matches_the_nodes() -> None:
    assert platform("amd64", "amd64") == platform("amd64") == ""
    assert platform("arm64", "amd64") == "linux/amd64"
    with pytest.raises(
        OperationError, match=r"linux/amd64 or linux/arm64; .*'platform: linux/amd64'"
    ):
        platform("riscv64", "amd64", "arm64")
    assert platform("amd64", "amd64", "arm64") == ""
    explicit = WEB._replace(platform="linux/arm64")
    assert platform("amd64", "amd64", "arm64", build=explicit) == "linux/arm64"
    multi_platform = WEB._replace(
        options={"context": ".", "platforms": ["linux/amd64", "linux/arm64"]}
    )
    assert platform("amd64", "amd64", "arm64", build=multi_platform) == ""


def test_latest_images_of_a_service_are_retained() -> None:
    rows = [f"built-2026-{day:02} sha256:{day % 7}" for day in range(1, 9)]
    other_tags = ["latest sha256:1", "1.2 sha256:9", ""]
    assert outdated_tags([*rows, *other_tags], 0) == [f"built-2026-{day:02}" for day in (3, 2, 1)]
    assert len(rows) - 3 == RETAINED_IMAGES


def test_tags_of_concurrent_builds_are_kept_until_they_are_abandoned() -> None:
    rows = ["id-1 sha256:1", "building-19700102-000000-ab sha256:1"]
    assert outdated_tags(rows, ABANDONED_AFTER_S + 60) == []
    assert outdated_tags(rows, 3 * ABANDONED_AFTER_S) == [row.split()[0] for row in rows]
