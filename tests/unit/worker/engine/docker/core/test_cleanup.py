"""Tests for selecting the images and containers to remove."""

from __future__ import annotations

import msgspec
import pytest

from skep.domain.base import SECOND_NS
from skep.worker.engine.docker.core.cleanup import (
    ORPHAN_AGE_S,
    RECORD_LIMIT,
    CleanupPolicy,
    ImageRecord,
    LocalContainer,
    LocalImage,
    Plan,
    PulledImage,
    Removal,
    find_orphans,
    plan,
    read_record,
    with_pulled,
    with_used,
    without_images,
)

HOUR_NS = 3600 * SECOND_NS
NOW_NS = 1000 * HOUR_NS
DAY = CleanupPolicy()
DIGEST = f"sha256:{'d' * 64}"


def pulled(id_: str, *names: str, unused_h: float = 0.0) -> PulledImage:
    used_at_ns = NOW_NS - int(unused_h * HOUR_NS)
    return PulledImage(id=id_, names=names or (f"{id_}:1",), used_at_ns=used_at_ns)


def local(id_: str, *tags: str, digests: tuple[str, ...] = ()) -> LocalImage:
    return LocalImage(id=id_, repo_tags=list(tags or (f"{id_}:1",)), repo_digests=list(digests))


def container(image: str, state: str = "running") -> LocalContainer:
    return LocalContainer(id=f"of-{image}", image_i_d=image, state=state)


def decide(
    *images: PulledImage,
    policy: CleanupPolicy = DAY,
    local_images: tuple[LocalImage, ...] | None = None,
    containers: tuple[LocalContainer, ...] = (),
) -> Plan:
    record = ImageRecord(images=images)
    if local_images is None:
        local_images = tuple(local(image.id) for image in images)
    return plan(record, policy, NOW_NS, local_images, containers)


def names(removals: tuple[Removal, ...]) -> list[str]:
    return [removal.image.id for removal in removals]


# -------------------------------------------------------------------------------------- images


def test_expired_images_are_removed_oldest_first() -> None:
    plan_ = decide(
        pulled("young", unused_h=23.9), pulled("old", unused_h=24), pulled("older", unused_h=99)
    )
    assert [(removal.names, removal.reason) for removal in plan_.removals] == [
        (("older:1",), "unused for 99 h"),
        (("old:1",), "unused for 24 h"),
    ]
    assert names(plan_.spare) == ["young"]


def test_least_recently_used_images_are_removed_under_disk_pressure() -> None:
    images = [pulled(f"i{hours}", unused_h=hours) for hours in (3, 1, 2)]
    plan_ = decide(*images)
    assert plan_.removals == ()
    assert names(plan_.spare) == ["i3", "i2", "i1"]
    assert plan_.spare[0].reason == "unused for 3 h, under disk pressure"


def test_references_are_the_digests_and_full_tags_of_an_image() -> None:
    other_digest = f"sha256:{'e' * 64}"
    local_image = local(
        "a", "web:1", f"web:{other_digest.replace(':', '-')}", digests=(f"web@{DIGEST}",)
    )
    (removal,) = decide(pulled("a", "web:1", "web:moved"), local_images=(local_image,)).spare
    assert {"docker.io/library/web:1", DIGEST, other_digest} <= set(removal.references)
    assert "docker.io/library/web:moved" not in removal.references


@pytest.mark.parametrize("state", ["running", "exited", "created", "paused"])
def test_image_of_any_container_is_retained_and_marked_used(state: str) -> None:
    plan_ = decide(pulled("a", unused_h=99), containers=(container("a", state),))
    assert plan_ == Plan(ImageRecord(images=(pulled("a"),)), (), ())


def test_images_not_pulled_by_skep_are_retained() -> None:
    local_images = (local("mine"), local("theirs"))
    plan_ = decide(pulled("mine", unused_h=99), local_images=local_images)
    assert names(plan_.removals) == ["mine"]


def test_externally_removed_images_are_forgotten() -> None:
    assert decide(pulled("a"), pulled("b"), local_images=(local("b"),)).record.images == (
        pulled("b"),
    )


def test_only_names_pulled_by_skep_are_removed() -> None:
    image = pulled("a", "web:1", "web:2", unused_h=99)
    local_image = local(
        "a",
        "web:1",
        "mine:1",
        "web:stable",
        digests=(f"web@{DIGEST}", f"mine@{DIGEST}", "<none>@<none>"),
    )
    plan_ = decide(image, local_images=(local_image,))
    assert plan_.removals[0].names == ("web:1", f"web@{DIGEST}")


def test_an_image_without_a_name_is_removed_by_its_id() -> None:
    # The image has lost its tag to a newer image.
    local_image = LocalImage(id="a", repo_tags=["<none>:<none>"], repo_digests=None)
    plan_ = decide(pulled("a", "web:1", unused_h=99), local_images=(local_image,))
    assert plan_.removals[0].names == ()


def test_image_with_only_foreign_names_is_retained() -> None:
    plan_ = decide(pulled("a", "web:1", unused_h=99), local_images=(local("a", "mine:1"),))
    assert (plan_.removals, plan_.spare) == ((), ())


def test_without_an_age_limit_images_are_removed_only_under_disk_pressure() -> None:
    plan_ = decide(pulled("a", unused_h=9999), policy=CleanupPolicy(unused_s=0))
    assert (plan_.removals, names(plan_.spare)) == ((), ["a"])


# -------------------------------------------------------------------------------------- record


def test_record_round_trip() -> None:
    record = ImageRecord(images=(pulled("a"), pulled("b")))
    assert read_record(msgspec.json.encode(record)) == record


@pytest.mark.parametrize("data", [b"", b"{", b"[]", b'{"format": 99, "images": []}'])
def test_an_unreadable_record_is_an_error(data: bytes) -> None:
    with pytest.raises(msgspec.DecodeError):
        read_record(data)


def test_image_pulled_under_two_names_records_both() -> None:
    record = with_pulled(ImageRecord(), pulled("a", "web:1"))
    record = with_pulled(record, pulled("a", "web:2", unused_h=1))
    assert record.images == (pulled("a", "web:1", "web:2"),)


def test_record_size_is_limited() -> None:
    images = tuple(pulled(f"i{n:05}", unused_h=RECORD_LIMIT - n) for n in range(RECORD_LIMIT))
    record = with_pulled(ImageRecord(images=images), pulled("newest"))
    assert len(record.images) == RECORD_LIMIT
    assert record.images[0].id == "i00001"
    assert record.images[-1].id == "newest"


def test_record_tracks_uses_and_removals() -> None:
    record = ImageRecord(images=(pulled("a", unused_h=5), pulled("b", unused_h=5)))
    used = with_used(record, {"a", "x"}, NOW_NS)
    assert used.images == (pulled("a"), pulled("b", unused_h=5))
    assert without_images(used, {"b", "x"}).images == (pulled("a"),)


# ---------------------------------------------------------------------------------- containers

OLD = NOW_NS // SECOND_NS - int(ORPHAN_AGE_S) - 1


def labeled_container(
    id_: str, state: str = "exited", created: int = OLD, **labels: str
) -> LocalContainer:
    return LocalContainer(id=id_, state=state, created=created, labels=labels)


def test_stopped_containers_without_task_are_removed() -> None:
    containers = [
        labeled_container("gone", node="n1", task="t1"),
        labeled_container("unborn", "created", node="n1", task="t1"),
        labeled_container("known", node="n1", task="t2"),
        labeled_container("running", "running", node="n1", task="t1"),
        labeled_container("other-node", node="n2", task="t1"),
        labeled_container("somebodys", task="t1"),
        labeled_container("no-task", node="n1"),
        labeled_container("young", created=OLD + 2, node="n1", task="t1"),
        LocalContainer(id="bare", state="exited", created=OLD),
    ]
    assert find_orphans(containers, ("node", "n1"), {"t2"}, "task", NOW_NS) == ["gone", "unborn"]
