"""Tests for the schedule and the limits of image checks, and for what is derived from them."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest

from skep.domain.base import SECOND_NS, ClusterId, NodeId, Pairs, RegistryId, replace
from skep.domain.messages.control import ServiceView
from skep.domain.messages.session import ImageResponse
from skep.domain.options.option import with_value
from skep.domain.principal import CLUSTER_PRINCIPAL, Principal
from skep.domain.rows.image_checks import (
    CHECKS_OFF,
    ImageCheck,
    ImageState,
    ImageStatus,
    RegistryUsage,
    TagList,
)
from skep.domain.rows.nodes import Node, NodeDescription, NodeRole
from skep.domain.rows.notifications import Incident, Notification
from skep.domain.rows.objects import Cluster, Registry, Service
from skep.domain.rows.stacks import Stack
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.container import ContainerSpec, PullPolicy
from skep.domain.spec.preview import PreviewSpec
from skep.domain.spec.service import DOCKER, RunSpec, ServiceSpec, TaskSpec
from skep.manager.controllers.image_checks.core import limits, results, schedule
from skep.manager.controllers.notifications.core import images
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services import revisions
from skep.manager.workloads.authorization.core.redaction import Access, redact
from skep.manager.workloads.images.core import checks
from tests.unit.manager.api.control.memorystore import MemoryStore

A, B, C, D = (f"sha256:{letter * 64}" for letter in "abcd")
HOUR_NS = 3600 * SECOND_NS


def platforms(amd64: str, s390x: str = A) -> Pairs:
    return (("amd64", amd64), ("s390x", s390x))


def spec(image: str = "web", name: str = "web", digest: str = A) -> ServiceSpec:
    run = RunSpec(image=image, image_digest=digest, image_platforms=platforms(digest))
    return ServiceSpec(name=name, task=TaskSpec(run=run, engine=DOCKER))


def response(**fields: Any) -> ImageResponse:
    return ImageResponse(request_id="r", **fields)


class Stage(MemoryStore):
    """A cluster with an amd64 node, and a service that runs digest A."""

    def __init__(self, image: str = "web") -> None:
        description = NodeDescription(hostname="n", arch="x86_64", engines=(DOCKER,))
        super().__init__(
            Node(id=NodeId("n"), name="n", role=NodeRole.WORKER, description=description)
        )
        self.create(spec(image))
        self.transact(partial(schedule.sync_checks, uses=self.list_uses()))
        self.elapsed_ns = HOUR_NS

    @property
    def now_ns(self) -> int:
        return self.transact(lambda tx: int(tx.now_ns))

    @property
    def row(self) -> ImageCheck:
        return checks.get_check(self.tables, self.service())

    def list_uses(self) -> dict[str, schedule.TagUse]:
        uses: dict[str, schedule.TagUse] = {}
        for service in self.tables.all(Service):
            schedule.add_use(self.tables, service, uses)
        return uses

    def check(self, digest: str = "", offered: Pairs = (), tags: TagList | None = None) -> None:
        """Store a check, which fails if there is no digest."""
        first = response(digest=digest, error="" if digest else "down")
        row = results.with_digest(self.row, first, self.now_ns)
        if offered:
            row = results.with_platforms(row, response(platforms=offered))
        if tags:
            row = results.with_tags(row, response(tags=tags))
        self.transact(partial(results.store_result, result=row, has_failed=not digest))

    def get_status(self) -> ImageStatus:
        status = checks.get_image_status(self.tables, self.service(), self.now_ns)
        assert status is not None
        return status

    def get_delay_s(self) -> int:
        due_at_ns = schedule.get_due_at_ns(self.tables, self.list_uses()[self.row.id], self.row)
        return round((due_at_ns - self.row.attempted_at_ns) / SECOND_NS)

    def notify(self) -> str:
        news: dict[str, images.ImageNews] = {}
        images.add_news(self.tables, self.service(), news, self.now_ns)
        id_ = self.new_id()
        self.transact(partial(images.enqueue_news, id_=id_, news=news))
        message = self.tables.get(Notification, id_)
        return "" if message is None else message.body.splitlines()[1]


def test_only_a_current_successful_check_is_up_to_date() -> None:
    stage = Stage()
    assert stage.get_status() == ImageStatus(reason=checks.NOT_CHECKED)
    stage.check(A)
    assert stage.get_status().state is ImageState.UP_TO_DATE
    stage.elapsed_ns += 7 * HOUR_NS
    assert stage.get_status().state is ImageState.UNKNOWN
    stage.check(A)
    stage.check()
    assert (stage.get_status().state, stage.get_status().reason) == (ImageState.UNKNOWN, "down")
    stage.check(A)
    stage.transact(lambda tx: tx.create(Cluster(id=ClusterId("c"), checks_images=False)))
    assert (stage.get_status(), stage.list_uses()) == (ImageStatus(reason=CHECKS_OFF), {})


def test_a_tag_has_moved_only_if_a_usable_platform_has_changed() -> None:
    stage = Stage()
    stage.check(B)
    assert stage.get_status().state is ImageState.UNKNOWN
    stage.check(B, platforms(A, s390x=B))
    assert stage.get_status().state is ImageState.UP_TO_DATE
    stage.check(C, platforms(C))
    moved = stage.get_status()
    stage.check()
    stage.check(C)
    assert (moved.state, moved.digest) == (ImageState.MOVED, C)
    assert stage.get_status().changed_at_ns == moved.changed_at_ns


def test_a_check_says_nothing_about_a_digest_that_was_deployed_later() -> None:
    stage = Stage()
    stage.check(B, platforms(B))
    stage.update(spec(digest=C))
    assert (stage.get_status().state, stage.get_status().digest) == (ImageState.UNKNOWN, "")
    assert stage.get_delay_s() == 60


@pytest.mark.parametrize(
    ("tags", "state"),
    [
        (None, ImageState.UNKNOWN),
        (TagList(pages=1), ImageState.UP_TO_DATE),
        (TagList(pages=50, problem="incomplete"), ImageState.UNKNOWN),
        (TagList(pages=50, problem="incomplete", newer_tag="1.1"), ImageState.NEWER_TAG),
        (TagList(pages=1, newer_tag="see evil.test"), ImageState.UNKNOWN),
    ],
)
def test_a_version_needs_a_complete_list_of_tags(tags: TagList | None, state: ImageState) -> None:
    stage = Stage("web:1.0")
    stage.check(A, tags=tags)
    assert stage.get_status().state is state


@pytest.mark.parametrize(
    ("run", "state"),
    [
        (RunSpec(image=f"web:1@{A}"), ImageState.PINNED),
        (RunSpec(image=f"skep.internal/web:1@{A}"), ImageState.BUILT_IN),
        (
            RunSpec(image="web", container=ContainerSpec(pull_policy=PullPolicy.NEVER)),
            ImageState.LOCAL,
        ),
    ],
)
def test_some_images_are_not_checked(run: RunSpec, state: ImageState) -> None:
    stage = Stage()
    service = replace(stage.service(), spec=replace(spec(), task=TaskSpec(run=run, engine=DOCKER)))
    assert checks.get_image_status(stage.tables, service, 0) == ImageStatus(state=state)
    assert not checks.is_checked(service)


def test_services_share_a_check_only_with_the_same_credentials() -> None:
    stage = Stage()
    login = Registry(id=RegistryId("r"), name="shop@docker.io", username="u", password="p")
    stage.transact(lambda tx: tx.create(login))
    stage.create(spec("docker.io/library/web:latest", "other"))
    stage.deploy(spec(name="shop_web"))
    uses = stage.list_uses().values()
    sizes = {use.check.credentials_name: len(use.service_ids) for use in uses}
    assert sizes == {"": 2, "shop@docker.io": 1}


def test_users_of_other_stacks_see_no_status() -> None:
    view = ServiceView(service=Stage().service(), image_status=ImageStatus(newer_tag="2"))
    assert redact(view, Access.LOGS).image_status == view.image_status
    assert redact(view, Access.PUBLIC).image_status is None


def test_failures_back_off_and_respect_retry_after() -> None:
    stage, delays = Stage(), []
    for digest in ("", "", "", A, ""):
        stage.check(digest)
        delays.append(stage.get_delay_s())
    stage.transact(lambda tx: limits.record_backoff(tx, stage.row, CLUSTER_PRINCIPAL, 900))
    assert [*delays, stage.get_delay_s()] == [60, 120, 240, 6 * 3600, 60, 900]
    assert not limits.get_backoff_end_ns(stage.tables, replace(stage.row, credentials_name="x"))


def test_docker_hub_is_not_asked_again_within_a_minute() -> None:
    stage = Stage()
    stage.check(A)
    request = partial(schedule.request_checks, uses=stage.list_uses())
    assert stage.transact(request) == []
    stage.elapsed_ns += 60 * SECOND_NS
    assert (stage.transact(request), stage.get_delay_s()) == ([stage.row.id], 60)


def test_a_deployer_can_use_half_of_the_fetches_of_a_window() -> None:
    stage = Stage()

    def count_granted(principal: Principal) -> int:
        charge = partial(limits.charge_fetch, check=stage.row, principal=principal)
        return sum(not stage.transact(charge) for _ in range(30))

    assert [count_granted(Principal(user="anna")), count_granted(CLUSTER_PRINCIPAL)] == [10, 10]
    stage.elapsed_ns += 6 * HOUR_NS
    assert count_granted(CLUSTER_PRINCIPAL) == 20
    stage.elapsed_ns += 6 * HOUR_NS
    stage.transact(partial(limits.remove_expired, server="docker.io"))
    assert stage.tables.count(RegistryUsage) == 0


def test_each_image_and_tag_is_reported_once() -> None:
    stage, messages = Stage("web:1.0"), []
    for digest, offered, newer_tag in (
        (B, platforms(B), ""),
        (C, platforms(B, s390x=C), ""),
        (C, (), "1.1"),
        ("", (), ""),
        (D, platforms(D), "1.1"),
        (B, platforms(B), "1.1"),
    ):
        stage.check(digest, offered, TagList(pages=1, newer_tag=newer_tag))
        messages.append(stage.notify())
    moved = "- web:1.0 (web): the tag has a newer image"
    assert messages == [moved, "", "- web:1.0 (web): newer tag 1.1", "", moved, ""]
    assert stage.tables.count(Incident) == 0


def test_a_deployer_cannot_fill_the_database_with_usage() -> None:
    stage, anna = Stage(), Principal(user="anna")
    for number in range(limits.RECORDS_PER_USER):
        assert not limits.has_too_many_records(stage.tables, anna)
        row = replace(stage.row, image=f"r{number}.test/web:1")
        stage.transact(partial(limits.record_backoff, check=row, principal=anna, retry_after_s=60))
    assert limits.has_too_many_records(stage.tables, anna)
    assert not limits.has_too_many_records(stage.tables, Principal(user="ben"))


def test_previews_are_not_reported() -> None:
    stage = Stage()
    stage.deploy(spec(name="shop_web"))
    stage.check(B, platforms(B))

    def list_reported() -> list[str]:
        news: dict[str, images.ImageNews] = {}
        images.add_news(stage.tables, stage.service("shop_web"), news, stage.now_ns)
        return [name for item in news.values() for name in item.services]

    assert list_reported() == ["shop_web"]
    (stack,) = stage.tables.all(Stack)
    preview = PreviewSpec(stack="main", name="pr-1")
    stage.transact(lambda tx: tx.update(replace(stack, preview=preview)))
    assert list_reported() == []


@pytest.mark.parametrize("state", UpdateState)
@pytest.mark.parametrize("digests", [(B,), (B, A)])
def test_an_image_is_up_to_date_only_after_its_rollout(
    state: UpdateState, digests: tuple[str, ...]
) -> None:
    stage = Stage()

    def release(tx: Transaction, digest: str) -> None:
        revisions.change(tx, stage.service(), spec(digest=digest))

    def advance(tx: Transaction) -> None:
        service = stage.service()
        assert service.update is not None
        tx.update(replace(service, update=replace(service.update, state=state)))

    for digest in digests:
        stage.transact(partial(release, digest=digest))
    stage.transact(advance)
    stage.check(digests[-1])
    status = stage.get_status()
    if state.is_active or state.is_paused:
        assert (status.state, "another image" in status.reason) == (ImageState.UNKNOWN, True)
    else:
        assert status.state is ImageState.UP_TO_DATE


def test_a_rollout_of_the_same_image_is_up_to_date() -> None:
    stage = Stage()
    stage.update(with_value(spec(), "task.run.env", (("A", "1"),)))
    stage.check(A)
    assert stage.get_status().state is ImageState.UP_TO_DATE
