"""The images that Docker's clients see."""

from __future__ import annotations

from datetime import datetime
from typing import Any

import pytest

from skep.domain.base import replace
from skep.errors import CallError, Rejected
from skep.manager.dockerapi.core.cluster import info_object
from skep.manager.dockerapi.core.images import image_list, image_object
from skep.manager.dockerapi.core.tasks import container_object
from tests.unit.manager.dockerapi.core.cluster import FACTS, SmallCluster, spec

DIGEST = f"sha256:{'ab' * 32}"


def cluster(image: str, digest: str = "", engine: str = "docker") -> SmallCluster:
    """One whose service "web" has this image."""
    of, wanted = SmallCluster(), spec()
    run = replace(wanted.task.run, image=image, image_digest=digest)
    wanted = replace(wanted, task=replace(wanted.task, engine=engine, run=run))
    row = of.update(wanted)
    for id_ in ("t1", "t2"):
        of.change(of.task(id_), revision=row.revision)
    return of


@pytest.mark.parametrize(
    ("image", "digest", "tags", "digests"),
    [
        ("nginx:1.25", "", ["nginx:1.25"], []),
        ("nginx", DIGEST, ["nginx:latest"], [f"nginx@{DIGEST}"]),
        (
            "r.example.org:5000/a/b:2",
            DIGEST,
            ["r.example.org:5000/a/b:2"],
            [f"r.example.org:5000/a/b@{DIGEST}"],
        ),
    ],
)
def test_a_containers_image_is_found(
    image: str, digest: str, tags: list[str], digests: list[str]
) -> None:
    """docker-py and glances look it up for each container, by the id in its details."""
    of = cluster(image, digest)
    container: Any = container_object(of.tables, of.task())
    id_ = container["Image"]
    for ref in (id_, id_.split(":")[1], id_.split(":")[1][:12], *tags, *digests, image):
        found = image_object(of.tables, ref)
        assert (found["Id"], found["RepoTags"], found["RepoDigests"]) == (id_, tags, digests), ref
        # python-on-whales refuses an image without a time.
        assert datetime.fromisoformat(found["Created"])
    (listed,) = image_list(of.tables, {})
    assert (listed["Id"], listed["RepoTags"], listed["Containers"]) == (id_, tags, 2)
    assert info_object(of.tables, FACTS)["Images"] == 1
    assert image_list(of.tables, {"reference": ("other*",)}) == []


def test_other_objects_arent_taken_for_images() -> None:
    """`docker inspect` asks for an image before it asks for a service."""
    of = cluster("nginx:1.25")
    short = container_object(of.tables, of.task())["Image"].split(":")[1][:5]
    for ref in ("web", "nginx", "nginx:1.2", short, ""):
        with pytest.raises(CallError, match="No such image"):
            image_object(of.tables, ref)
    with pytest.raises(
        Rejected, match="invalid filter 'since'; supported filters: dangling, reference"
    ):
        image_list(of.tables, {"since": ("x",)})


@pytest.mark.parametrize("digest", ["", DIGEST])
def test_a_task_without_a_container_may_have_any_image(digest: str) -> None:
    """It is only a name there, and must not keep the other images from being shown."""
    of = cluster("The Shop", digest, "process")
    container: Any = container_object(of.tables, of.task())
    (listed,) = image_list(of.tables, {})
    assert (listed["Id"], listed["RepoTags"]) == (container["Image"], ["The Shop"])
    assert image_object(of.tables, "The Shop")["Id"] == image_object(of.tables, listed["Id"])["Id"]
