"""Decides which unused images and containers to remove.

Only images that Skep pulled are considered. If a user has since tagged such an image with another
name, it is not deleted.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass

import msgspec

from skep.domain.base import SECOND_NS, Struct, replace
from skep.domain.spec.imagename import ImageName, parse_image
from skep.errors import Rejected

RECORD_FORMAT = 1
# A newer container may belong to a task that is still being prepared.
ORPHAN_AGE_S = 600.0
# Nodes have a few hundred images. More entries mean that another process keeps removing images,
# which Skep then pulls again.
RECORD_LIMIT = 10_000
DIGEST_TAG = re.compile("sha256-[0-9a-f]{64}")
_NOT_RUNNING_STATES = ("exited", "dead", "created")


class CleanupPolicy(Struct, frozen=True, kw_only=True):
    """Image garbage collection policy."""

    unused_s: float = 24 * 3600.0
    """Remove images that have been unused for this long. If 0, remove them only under disk
    pressure.
    """


class PulledImage(Struct, frozen=True, kw_only=True):
    """An image that Skep has pulled."""

    id: str
    names: tuple[str, ...]
    """The references used to pull the image."""
    used_at_ns: int
    """Wall-clock time at which the image was last in use."""
    size_bytes: int = 0
    logins: tuple[str, ...] = ()
    """Names of the credentials used to pull the image, with "" for anonymous access, and
    `BUILTIN_REGISTRY` for a pull from there. Empty if unknown.
    """

    def allows(self, login: str) -> bool:
        """Return whether a task may use the image.

        `login` is the name of the task's registry credentials, or "" for none.
        """
        return not self.logins or "" in self.logins or login in self.logins


class ImageRecord(Struct, frozen=True, kw_only=True):
    """The on-disk record of all pulled images."""

    format: int = RECORD_FORMAT
    images: tuple[PulledImage, ...] = ()


class LocalImage(msgspec.Struct, frozen=True, rename="pascal"):
    """An entry in the engine's image listing."""

    id: str
    repo_tags: list[str] | None = None
    repo_digests: list[str] | None = None
    size: int = 0


class LocalContainer(msgspec.Struct, frozen=True, rename="pascal"):
    """An entry in the engine's container listing. `created` is a Unix time in seconds."""

    id: str
    image_i_d: str = msgspec.field(name="ImageID", default="")
    state: str = ""
    created: int = 0
    labels: dict[str, str] | None = None


@dataclass(frozen=True)
class Removal:
    """An image selected for removal."""

    image: PulledImage
    names: tuple[str, ...]
    """The names to remove. If empty, the image is removed by ID."""
    reason: str
    references: tuple[str, ...] = ()
    """The digests and fully qualified tags by which services may refer to the image."""


@dataclass(frozen=True)
class Plan:
    """The result of garbage collection planning. Images are ordered least recently used first."""

    record: ImageRecord
    removals: tuple[Removal, ...]
    """Images to remove now."""
    spare: tuple[Removal, ...]
    """Additional images to remove under disk pressure."""


_decoder = msgspec.json.Decoder(ImageRecord)


def read_record(data: bytes) -> ImageRecord:
    """Decode a record. Raises msgspec.DecodeError if it is invalid or from a newer release."""
    record = _decoder.decode(data)
    if record.format > RECORD_FORMAT:
        raise msgspec.DecodeError(f"format {record.format} was written by a newer release")
    return record


def with_pulled(record: ImageRecord, pulled: PulledImage) -> ImageRecord:
    """Return the record with a pulled image added.

    If the image is already recorded, its names and credentials are merged.
    """
    other_images = [image for image in record.images if image.id != pulled.id]
    for image in record.images:
        if image.id == pulled.id:
            pulled = replace(
                pulled,
                names=tuple(sorted({*image.names, *pulled.names})),
                logins=tuple(sorted({*image.logins, *pulled.logins})),
                used_at_ns=max(pulled.used_at_ns, image.used_at_ns),
            )
    most_recent = sorted((*other_images, pulled), key=lambda image: image.used_at_ns)[
        -RECORD_LIMIT:
    ]
    return ImageRecord(images=tuple(sorted(most_recent, key=lambda image: image.id)))


def with_used(record: ImageRecord, used: Collection[str], wall_ns: int) -> ImageRecord:
    """Return the record with the given image IDs marked as used at `wall_ns`."""
    return ImageRecord(
        images=tuple(
            replace(image, used_at_ns=max(wall_ns, image.used_at_ns)) if image.id in used else image
            for image in record.images
        )
    )


def plan(
    record: ImageRecord,
    policy: CleanupPolicy,
    wall_ns: int,
    images: Iterable[LocalImage],
    containers: Iterable[LocalContainer],
) -> Plan:
    """Select images for removal. Images used by any container, even an exited one, are skipped."""
    used = {container.image_i_d for container in containers}
    record = with_used(record, used, wall_ns)
    local = {image.id: image for image in images}
    # Drop entries for images that were removed externally.
    record = ImageRecord(images=tuple(image for image in record.images if image.id in local))
    removals, spare = [], []
    for image in sorted(record.images, key=lambda image: (image.used_at_ns, image.id)):
        unused_s = (wall_ns - image.used_at_ns) / SECOND_NS
        if image.id in used:
            continue
        names = _pulled_names(image, local[image.id])
        if names is None:
            continue
        reason, references = (
            f"unused for {_duration(unused_s)}",
            _references(image, local[image.id]),
        )
        if policy.unused_s and unused_s >= policy.unused_s:
            removals.append(Removal(image, names, reason, references))
        else:
            spare.append(Removal(image, names, f"{reason}, under disk pressure", references))
    return Plan(record, tuple(removals), tuple(spare))


def without_images(record: ImageRecord, removed: Collection[str]) -> ImageRecord:
    """Return the record without the given image IDs."""
    return ImageRecord(images=tuple(image for image in record.images if image.id not in removed))


def find_orphans(
    containers: Iterable[LocalContainer],
    node: tuple[str, str],
    tasks: Collection[str],
    task_label: str,
    wall_ns: int,
) -> list[str]:
    """Return the IDs of this node's stopped containers that do not belong to a known task.

    `node` is the name and value of the label that identifies this node.
    """
    label, node_id = node
    orphan_ids = []
    for container in containers:
        labels = container.labels or {}
        is_old = wall_ns / SECOND_NS - container.created > ORPHAN_AGE_S
        is_ours = labels.get(label) == node_id and task_label in labels
        if (
            is_ours
            and is_old
            and container.state in _NOT_RUNNING_STATES
            and labels[task_label] not in tasks
        ):
            orphan_ids.append(container.id)
    return sorted(orphan_ids)


def _pulled_names(image: PulledImage, local: LocalImage) -> tuple[str, ...] | None:
    """Return the image names that were added by Skep's pulls.

    Return () if the image has no names, and None if all of its names were added outside of Skep.
    """
    pulled = [name for text in image.names if (name := _try_parse(text)) is not None]
    tags = {(name.name, name.tag) for name in pulled if not name.digest}
    repositories = {name.name for name in pulled}
    pulled_names, other_count = [], 0
    for text in (*(local.repo_tags or ()), *(local.repo_digests or ())):
        name = _try_parse(text)
        if name is None:
            continue  # "<none>:<none>"
        is_pulled = name.name in repositories and (name.digest or (name.name, name.tag) in tags)
        if is_pulled:
            pulled_names.append(text)
        else:
            other_count += 1
    return tuple(pulled_names) if pulled_names or not other_count else None


def _references(image: PulledImage, local: LocalImage) -> tuple[str, ...]:
    """Return an image's digests and current tags.

    This includes digests that the agent has encoded as tags.
    """
    current = filter(None, map(_try_parse, (*(local.repo_tags or ()), *(local.repo_digests or ()))))
    references = {name.digest or name.text for name in current}
    references |= {
        name.digest for name in filter(None, map(_try_parse, image.names)) if name.digest
    }
    tags = (reference.rpartition(":")[2] for reference in tuple(references))
    references |= {tag.replace("-", ":") for tag in tags if DIGEST_TAG.fullmatch(tag)}
    return tuple(sorted(references))


def _try_parse(text: str) -> ImageName | None:
    try:
        return parse_image(text)
    except Rejected:
        return None


def _duration(seconds: float) -> str:
    hours = seconds / 3600
    return f"{hours:.0f} h" if hours >= 1 else f"{seconds / 60:.0f} min"
