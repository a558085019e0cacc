"""Applies the responses of nodes to a check. Nodes are not trusted."""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.messages.session import ImageResponse
from skep.domain.rows.image_checks import ImageCheck, TagList
from skep.domain.spec.imagename import parse_image
from skep.domain.tags import parse_same_form, parse_version
from skep.explain.text import printable
from skep.manager.database.store.core.transaction import Transaction

PROBLEM_LIMIT = 300
PAGES_LIMIT = 1000


def with_digest(check: ImageCheck, response: ImageResponse, started_at_ns: int) -> ImageCheck:
    """Return a check with the result of its first step. A failure keeps the earlier results."""
    check = replace(check, attempted_at_ns=started_at_ns)
    if response.error or not response.digest:
        return replace(check, error=_clean(response.error) or "the node returned no digest")
    if response.digest != check.digest:
        check = replace(check, platforms=(), has_platforms=False, changed_at_ns=started_at_ns)
    return replace(
        check, digest=response.digest, checked_at_ns=started_at_ns, error="", platforms_error=""
    )


def with_platforms(check: ImageCheck, response: ImageResponse) -> ImageCheck:
    """Return a check with the platforms of its digest, or the reason why they are missing."""
    if response.error:
        return replace(check, platforms_error=_clean(response.error))
    return replace(check, platforms=response.platforms, has_platforms=True)


def with_tags(check: ImageCheck, response: ImageResponse) -> ImageCheck:
    """Return a check with the newer tags, or the reason why they are unknown."""
    tags = TagList(problem=_clean(response.error) or "the node returned an invalid list of tags")
    current, reported = parse_version(parse_image(check.image).tag), response.tags
    if current is not None and reported is not None:
        named = [tag for tag in (reported.newer_tag, reported.newer_major_tag) if tag]
        if len(parse_same_form(current, named)) == len(named) and 0 < reported.pages <= PAGES_LIMIT:
            tags = replace(reported, problem=_clean(reported.problem))
    return replace(check, tags=tags, tags_listed_at_ns=check.attempted_at_ns)


def store_result(tx: Transaction, result: ImageCheck, *, has_failed: bool) -> None:
    """Store a finished check, and keep what others have written to its row in the meantime."""
    stored = tx.get(ImageCheck, result.id)
    if stored is not None:
        merged = replace(
            result,
            requested_at_ns=stored.requested_at_ns,
            notified_images=stored.notified_images,
            notified_tags=stored.notified_tags,
            failures=stored.failures + 1 if has_failed else 0,
        )
        tx.update(merged)


def _clean(problem: str) -> str:
    return printable(problem[:PROBLEM_LIMIT])
