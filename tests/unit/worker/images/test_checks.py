"""Tests for the registry requests of image checks: mirrors, paging and rate limits."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from datetime import UTC, datetime

import pytest
from aiohttp import web

from skep.domain.messages.session import CheckStep, ImageRequest, ImageResponse
from skep.domain.principal import CLUSTER_PRINCIPAL
from skep.domain.rows.image_checks import TagList
from skep.worker.images.adapters import checks
from skep.worker.images.adapters.registries import RegistryClient
from skep.worker.images.core.registry_config import RegistryConfig
from tests.support.registry import Registry, serving

DIGEST = "sha256:" + "a" * 64


@dataclass
class PagedRegistry(Registry):
    """Lists one tag per page, and links to the next page on another host."""

    tags: list[str] = field(default_factory=list)

    async def handle(self, request: web.Request) -> web.StreamResponse:
        self.requests.append(f"{request.method} {request.path}")
        if self.fail_status:
            return web.Response(status=self.fail_status, headers={"Retry-After": "120"})
        if request.method == "HEAD":
            return web.Response(headers={"Docker-Content-Digest": DIGEST})
        page = int(request.query.get("last", 0))
        link = f'</first?last=0>; rel="first", <http://elsewhere.test/?last={page + 1}>; rel="next"'
        headers = {"Link": link} if page + 1 < len(self.tags) else {}
        return web.json_response({"tags": [self.tags[page]]}, headers=headers)


def ask(registry: Registry, step: CheckStep, image: str = "") -> ImageResponse:
    async def run() -> ImageResponse:
        client = RegistryClient()
        async with serving(registry):
            suffix = f"@{DIGEST}" if step is CheckStep.PLATFORMS else ""
            request = ImageRequest(
                request_id="r",
                principal=CLUSTER_PRINCIPAL,
                image=image or f"{registry.server}/web:1.0{suffix}",
                check=step,
            )
            config = RegistryConfig(mirrors=(f"http://{registry.server}",))
            try:
                return await checks.RegistryCheck(client, config, request).run()
            finally:
                await client.close()

    return asyncio.run(run())


def test_a_tag_is_resolved_at_the_mirror_with_one_head_request() -> None:
    registry = PagedRegistry()
    assert ask(registry, CheckStep.DIGEST, "nginx").digest == DIGEST
    assert registry.requests == ["HEAD /v2/library/nginx/manifests/latest"]


def test_all_pages_are_read_from_the_same_registry() -> None:
    registry = PagedRegistry(tags=["1.0", "2.0", "latest", "1.1"])
    expected = TagList(newer_tag="1.1", newer_major_tag="2.0", pages=4)
    assert ask(registry, CheckStep.TAGS).tags == expected


def test_a_list_with_too_many_pages_is_incomplete(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checks, "PAGES_LIMIT", 2)
    tags = ask(PagedRegistry(tags=["1.0", "1.1", "1.2"]), CheckStep.TAGS).tags
    problem = "the list of tags is incomplete after 2 pages"
    assert tags == TagList(newer_tag="1.1", pages=2, problem=problem)


def test_a_list_without_the_current_tag_is_incomplete() -> None:
    tags = ask(PagedRegistry(tags=["0.9"]), CheckStep.TAGS).tags
    assert tags is not None
    assert "incomplete" in tags.problem


@pytest.mark.parametrize("step", CheckStep)
def test_a_rate_limit_is_reported_without_another_request(step: CheckStep) -> None:
    registry = PagedRegistry(fail_status=429)
    response = ask(registry, step)
    assert (response.retry_after_s, response.is_local, len(registry.requests)) == (120, False, 1)


@pytest.mark.parametrize(
    ("header", "seconds"),
    [("0", 1), ("Thu, 01 Jan 2026 00:01:00 GMT", 61), ("", 3600), ("-5", 3600), ("soon", 3600)],
)
def test_retry_after_is_a_number_or_a_date(header: str, seconds: int) -> None:
    assert checks.parse_retry_after(header, datetime(2026, 1, 1, tzinfo=UTC)) == seconds
