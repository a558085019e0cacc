"""Reports each moved tag and each newer tag once.

These are not failures, so they open no incident and nothing recovers from them.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from skep.domain.base import SECOND_NS, replace
from skep.domain.image_platforms import is_same_image
from skep.domain.rows.image_checks import ImageCheck, ImageState, NotifiedImage
from skep.domain.rows.nodes import Node
from skep.domain.rows.notifications import Notification
from skep.domain.rows.objects import Service
from skep.domain.spec.imagename import parse_image
from skep.domain.spec.service import RunSpec, with_digest_of
from skep.explain.auto_updates import describe_auto_update
from skep.explain.image_checks import describe_updates
from skep.explain.text import join_names, pluralize
from skep.manager.controllers.notifications.core import outbox
from skep.manager.controllers.notifications.core.conditions import Condition, State
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services.principals import is_in_preview
from skep.manager.workloads.images.core.checks import get_check, get_image_status

MESSAGE_INTERVAL_NS = 300 * SECOND_NS
# The rows of one message must fit in one Raft command.
IMAGES_LIMIT = 100
# A tag sometimes returns to an earlier image.
NOTIFIED_IMAGES_LIMIT, NOTIFIED_TAGS_LIMIT = 3, 8


@dataclass
class ImageNews:
    """What has not been reported about a tag, and the services that it concerns."""

    check: ImageCheck
    is_moved: bool = False
    tags: tuple[str, str] = ("", "")
    """The newer tags in the same and in a later major version."""
    services: list[str] = field(default_factory=list)
    auto_update: str = ""
    """What the automatic update of the first such service does about a moved tag."""


def is_message_allowed(view: View, now_ns: int) -> bool:
    """Return whether a message has recipients, and the previous one is old enough."""
    sent = (row.created_at_ns for row in view.all(Notification) if row.is_notice)
    is_too_soon = any(now_ns - at_ns < MESSAGE_INTERVAL_NS for at_ns in sent)
    return bool(outbox.list_recipients(view)) and not is_too_soon


def add_news(view: View, service: Service, news: dict[str, ImageNews], now_ns: int) -> None:
    """Add what is new for a service to `news`, which is keyed by the ID of the check."""
    status = get_image_status(view, service, now_ns)
    if status is None or not status.is_outdated or is_in_preview(view, service):
        return
    check = get_check(view, service)
    is_moved = status.state is ImageState.MOVED and not _is_notified(view, service, check)
    newer, major = (
        "" if tag in check.notified_tags else tag
        for tag in (status.newer_tag, status.newer_major_tag)
    )
    if (is_moved or newer or major) and (check.id in news or len(news) < IMAGES_LIMIT):
        item = news.setdefault(check.id, ImageNews(check, tags=(newer, major)))
        item.is_moved |= is_moved
        item.services.append(service.name)
        if is_moved and not item.auto_update:
            item.auto_update = describe_auto_update(service.auto_update)


def _is_notified(view: View, service: Service, check: ImageCheck) -> bool:
    for image in check.notified_images:
        run = RunSpec(image_digest=image.digest, image_platforms=image.platforms)
        spec = with_digest_of(service.spec, run)
        if is_same_image(spec, check.digest, check.platforms, view.all(Node)):
            return True
    return False


def enqueue_news(tx: Transaction, id_: str, news: Mapping[str, ImageNews]) -> None:
    """Store one message, and record what it reports."""
    lines, names = [], []
    for _, item in sorted(news.items()):
        if (stored := tx.get(ImageCheck, item.check.id)) is None:
            continue
        names.append(parse_image(item.check.image).familiar)
        updates = describe_updates(*item.tags, is_moved=item.is_moved)
        updates += item.auto_update and f"; {item.auto_update}"
        lines.append(f"- {names[-1]} ({join_names(sorted(item.services))}): {updates}")
        image = NotifiedImage(digest=item.check.digest, platforms=item.check.platforms)
        images = (*stored.notified_images, *((image,) if item.is_moved else ()))
        tags = (*stored.notified_tags, *filter(None, item.tags))
        stored = replace(stored, notified_images=images[-NOTIFIED_IMAGES_LIMIT:])
        tx.update(replace(stored, notified_tags=tags[-NOTIFIED_TAGS_LIMIT:]))
    if names:
        subject = names[0] if len(names) == 1 else pluralize(len(names), "image")
        details = ["To see the current state: skep image outdated", *lines]
        change = Condition("images", State.FAILING, f"Update available for {subject}", details.copy)
        message = outbox.compose(tx, id_, [change], tx.now_ns)
        outbox.enqueue(tx, replace(message, is_notice=True), ())
