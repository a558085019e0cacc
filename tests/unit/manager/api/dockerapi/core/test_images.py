"""Tests for the images that Docker clients see."""

from __future__ import annotations

from datetime import datetime
from typing import Any

import pytest

from skep.domain.base import replace
from skep.errors import CallError, Rejected
from skep.manager.api.dockerapi.core.cluster import info_object
from skep.manager.api.dockerapi.core.container_objects import container_object
from skep.manager.api.dockerapi.core.images import image_list, image_object
from tests.unit.manager.api.dockerapi.core.cluster import FACTS, SmallCluster, spec

DIGEST = f"sha256:{'ab' * 32}"


def cluster(image: str, digest: str = "", engine: str = "docker") -> SmallCluster:
    """Return a cluster in which the service "web" uses the given image."""
    result, web = SmallCluster(), spec()
    run = replace(web.task.run, image=image, image_digest=digest)
    web = replace(web, task=replace(web.task, engine=engine, run=run))
    row = result.update(web)
    for id_ in ("t1", "t2"):
        result.change(result.task(id_), revision=row.revision)
    return result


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
def test_image_of_container_can_be_inspected(
    image: str, digest: str, tags: list[str], digests: list[str]
) -> None:
    """docker-py and glances look up each container's image by the ID in its details."""
    store = cluster(image, digest)
    container: Any = container_object(store.tables, store.task())
    id_ = container["Image"]
    for ref in (id_, id_.split(":")[1], id_.split(":")[1][:12], *tags, *digests, image):
        inspected = image_object(store.tables, ref)
        assert (inspected["Id"], inspected["RepoTags"], inspected["RepoDigests"]) == (
            id_,
            tags,
            digests,
        ), ref
        # python-on-whales rejects an image without a creation time.
        assert datetime.fromisoformat(inspected["Created"])
    (listed,) = image_list(store.tables, {})
    assert (listed["Id"], listed["RepoTags"], listed["Containers"]) == (id_, tags, 2)
    assert info_object(store.tables, FACTS)["Images"] == 1
    assert image_list(store.tables, {"reference": ("other*",)}) == []


def test_other_objects_do_not_match_as_images() -> None:
    """`docker inspect` tries images before services."""
    store = cluster("nginx:1.25")
    short = container_object(store.tables, store.task())["Image"].split(":")[1][:5]
    for ref in ("web", "nginx", "nginx:1.2", short, ""):
        with pytest.raises(CallError, match="No such image"):
            image_object(store.tables, ref)
    with pytest.raises(
        Rejected, match="invalid filter 'since'; supported filters: dangling, reference"
    ):
        image_list(store.tables, {"since": ("x",)})


@pytest.mark.parametrize("digest", ["", DIGEST])
def test_process_task_can_have_any_image_name(digest: str) -> None:
    """For a process, the image is only a name. It must not break the listing of other images."""
    store = cluster("The Shop", digest, "process")
    container: Any = container_object(store.tables, store.task())
    (listed,) = image_list(store.tables, {})
    assert (listed["Id"], listed["RepoTags"]) == (container["Image"], ["The Shop"])
    assert (
        image_object(store.tables, "The Shop")["Id"]
        == image_object(store.tables, listed["Id"])["Id"]
    )
