"""Images that the cluster keeps itself, so that it needs no registry.

Their names begin with a server that exists nowhere else. No node looks for them anywhere but in the
cluster, and no image of a registry can have such a name, nor the other way round.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

from skep.domain.base import NodeId, Pairs, Struct, lookup, replace
from skep.domain.digest import is_digest
from skep.domain.rows.objects import Object
from skep.domain.spec.imagename import (
    OWN_SERVER,
    ImageName,
    own_image,
    parse_image,
    registry_of,
)
from skep.domain.spec.service import ServiceSpec
from skep.domain.spec.storage import MountKind

PORT_NOTE = "images.port"
"""The port at which a node gives images to others. Absent where it keeps none."""

BLOB_LIMIT_BYTES = 1 << 50
"""Larger than any real blob, and small enough that the sizes of an image add up in 64 bits."""


class Blob(Struct, frozen=True, kw_only=True):
    """A part of images: a layer, a configuration or a manifest. The digest is "sha256:..."."""

    digest: str
    size_bytes: int

    @property
    def is_valid(self) -> bool:
        """Whether the digest and size are well-formed. Release 0.2.0 stored them unchecked."""
        return is_digest(self.digest) and 0 <= self.size_bytes <= BLOB_LIMIT_BYTES


class ImageCopy(Struct, frozen=True, kw_only=True):
    """A node that should have an image. `is_complete`: it has all of it; `problem`: why it can't
    have it at present."""

    node_id: NodeId
    is_complete: bool = False
    problem: str = ""


class Image(Object, frozen=True, kw_only=True):
    """An image that was pushed. The id is the name and the digest, as in "shop/web@sha256:...".
    `tag` is the last one that it was pushed with, at wall time `pushed_ns`. `blobs` are all that it
    consists of, the manifest first. `owner` is the deployer to whose quota it counts."""

    name: str
    digest: str
    tag: str = ""
    blobs: tuple[Blob, ...] = ()
    copies: tuple[ImageCopy, ...] = ()
    pushed_ns: int = 0
    owner: str = ""

    @property
    def size_bytes(self) -> int:
        """The compressed size."""
        return sum(blob.size_bytes for blob in self.blobs if blob.is_valid)

    @property
    def reference(self) -> str:
        """The image's name in services, such as "skep.internal/shop/web:1@sha256:..."."""
        name = ImageName(server=OWN_SERVER, repository=self.name, tag=self.tag, digest=self.digest)
        return name.text


def image_port(notes: Pairs) -> int | None:
    """The port in a node's `PORT_NOTE`; None if it is absent or invalid."""
    text = lookup(notes, PORT_NOTE) or ""
    return int(text) if re.fullmatch("[1-9][0-9]{0,4}", text) and int(text) <= 65535 else None


def own_images(spec: ServiceSpec) -> Iterator[ImageName]:
    """The cluster's own images that a service uses: the one that it runs, those that it mounts, and
    those of steps before its start."""
    for text, digest in named_images(spec):
        if (name := own_image(text, digest)) is not None:
            yield name


def image_users(specs: Iterable[ServiceSpec]) -> dict[str, tuple[str, ...]]:
    """The names of the services that use each of the cluster's own images, by the images' ids."""
    found: dict[str, tuple[str, ...]] = {}
    for spec in specs:
        for id_ in {image_id(name.repository, name.digest) for name in own_images(spec)}:
            found[id_] = (*found.get(id_, ()), spec.name)
    return found


def pulled_images(spec: ServiceSpec) -> Iterator[ImageName]:
    """The images of registries that a service uses, as far as their digests are known."""
    for text, digest in named_images(spec):
        if (digest or "@" in text) and registry_of(text) not in ("", OWN_SERVER):
            name = parse_image(text)
            yield name if name.digest else replace(name, digest=digest)


def named_images(spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    """The names of a service's images, and digests that aren't in these."""
    run = spec.task.run
    yield run.image, run.image_digest
    yield from ((each.source, "") for each in run.mounts if each.kind is MountKind.IMAGE)
    yield from ((step.image, "") for step in run.pre_start)


def image_id(name: str, digest: str) -> str:
    """The id of an `Image`."""
    return f"{name}@{digest}"
