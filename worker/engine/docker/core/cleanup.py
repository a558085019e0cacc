"""Decides which unused images and containers are removed.

Only images that Skep itself has added by a pull are considered. If people have given such an image
another name since, it stays.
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
# A younger container may belong to a task that is being prepared.
ORPHAN_AGE_S = 600.0
# Nodes have some hundred images; more means that others remove images that Skep pulls again.
RECORD_LIMIT = 10_000
DIGEST_TAG = re.compile("sha256-[0-9a-f]{64}")
_ENDED = ("exited", "dead", "created")


class CleanupPolicy(Struct, frozen=True, kw_only=True):
    """Unused images are removed after `unused_s`; with 0, only under disk pressure."""

    unused_s: float = 24 * 3600.0


class PulledImage(Struct, frozen=True, kw_only=True):
    """An image that Skep has pulled by these names, last seen in use at wall time `used_ns`.
    `logins` are those with which registries have given it, by their names, "" for none at all; ()
    if that isn't known."""

    id: str
    names: tuple[str, ...]
    used_ns: int
    size_bytes: int = 0
    logins: tuple[str, ...] = ()

    def is_for(self, login: str) -> bool:
        """Whether a task may use it that has this login, "" for none."""
        return not self.logins or "" in self.logins or login in self.logins


class ImageRecord(Struct, frozen=True, kw_only=True):
    """All pulled images, as saved on disk."""

    format: int = RECORD_FORMAT
    images: tuple[PulledImage, ...] = ()


class LocalImage(msgspec.Struct, frozen=True, rename="pascal"):
    """One image in an engine's listing."""

    id: str
    repo_tags: list[str] | None = None
    repo_digests: list[str] | None = None
    size: int = 0


class LocalContainer(msgspec.Struct, frozen=True, rename="pascal"):
    """One container in an engine's listing. `created` is in seconds of wall time."""

    id: str
    image_i_d: str = msgspec.field(name="ImageID", default="")
    state: str = ""
    created: int = 0
    labels: dict[str, str] | None = None


@dataclass(frozen=True)
class Removal:
    """An image to remove by these names, or by its id if it has none. `references` are its digests
    and full names with tags, by which services may need it."""

    image: PulledImage
    names: tuple[str, ...]
    why: str
    references: tuple[str, ...] = ()


@dataclass(frozen=True)
class Plan:
    """The images to remove now, and further ones for disk pressure, least recently used first."""

    record: ImageRecord
    removals: tuple[Removal, ...]
    spare: tuple[Removal, ...]


_decoder = msgspec.json.Decoder(ImageRecord)


def read_record(data: bytes) -> ImageRecord:
    """The record in a file. Raises msgspec.DecodeError, also for one of a newer release."""
    record = _decoder.decode(data)
    if record.format > RECORD_FORMAT:
        raise msgspec.DecodeError(f"format {record.format} is of a newer release")
    return record


def with_pulled(record: ImageRecord, pulled: PulledImage) -> ImageRecord:
    """Add a pull. An image that was pulled by another name before has both."""
    others = [image for image in record.images if image.id != pulled.id]
    for image in record.images:
        if image.id == pulled.id:
            pulled = replace(
                pulled,
                names=tuple(sorted({*image.names, *pulled.names})),
                logins=tuple(sorted({*image.logins, *pulled.logins})),
                used_ns=max(pulled.used_ns, image.used_ns),
            )
    newest = sorted((*others, pulled), key=lambda image: image.used_ns)[-RECORD_LIMIT:]
    return ImageRecord(images=tuple(sorted(newest, key=lambda image: image.id)))


def with_used(record: ImageRecord, used: Collection[str], wall_ns: int) -> ImageRecord:
    """Mark these images (by id) as in use now."""
    return ImageRecord(
        images=tuple(
            replace(image, used_ns=max(wall_ns, image.used_ns)) if image.id in used else image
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
    """Decide about images. Those used by any container, even an ended one, stay."""
    used = {container.image_i_d for container in containers}
    record = with_used(record, used, wall_ns)
    local = {image.id: image for image in images}
    # Forget images that others have removed.
    record = ImageRecord(images=tuple(image for image in record.images if image.id in local))
    removals, spare = [], []
    for image in sorted(record.images, key=lambda image: (image.used_ns, image.id)):
        unused_s = (wall_ns - image.used_ns) / SECOND_NS
        if image.id in used:
            continue
        names = _own_names(image, local[image.id])
        if names is None:
            continue
        why, references = f"unused for {_duration(unused_s)}", _references(image, local[image.id])
        if policy.unused_s and unused_s >= policy.unused_s:
            removals.append(Removal(image, names, why, references))
        else:
            spare.append(Removal(image, names, f"{why}, under disk pressure", references))
    return Plan(record, tuple(removals), tuple(spare))


def without(record: ImageRecord, removed: Collection[str]) -> ImageRecord:
    """Forget images (by id)."""
    return ImageRecord(images=tuple(image for image in record.images if image.id not in removed))


def orphans(
    containers: Iterable[LocalContainer],
    node: tuple[str, str],
    tasks: Collection[str],
    task_label: str,
    wall_ns: int,
) -> list[str]:
    """The ids of containers with this node's label (name and value) that aren't running and belong
    to no known task."""
    label, node_id = node
    found = []
    for container in containers:
        labels = container.labels or {}
        is_old = wall_ns / SECOND_NS - container.created > ORPHAN_AGE_S
        is_ours = labels.get(label) == node_id and task_label in labels
        if is_ours and is_old and container.state in _ENDED and labels[task_label] not in tasks:
            found.append(container.id)
    return sorted(found)


def _own_names(image: PulledImage, local: LocalImage) -> tuple[str, ...] | None:
    """The image's names from Skep's pulls; () if it has no names at all, None if it has only other
    people's."""
    pulled = [name for text in image.names if (name := _parsed(text)) is not None]
    tags = {(name.name, name.tag) for name in pulled if not name.digest}
    repositories = {name.name for name in pulled}
    own, others = [], 0
    for text in (*(local.repo_tags or ()), *(local.repo_digests or ())):
        name = _parsed(text)
        if name is None:
            continue  # "<none>:<none>"
        is_own = name.name in repositories and (name.digest or (name.name, name.tag) in tags)
        if is_own:
            own.append(text)
        else:
            others += 1
    return tuple(own) if own or not others else None


def _references(image: PulledImage, local: LocalImage) -> tuple[str, ...]:
    """An image's digests and current tags. The agent uses digests as tags."""
    current = filter(None, map(_parsed, (*(local.repo_tags or ()), *(local.repo_digests or ()))))
    references = {name.digest or name.text for name in current}
    references |= {name.digest for name in filter(None, map(_parsed, image.names)) if name.digest}
    tags = (reference.rpartition(":")[2] for reference in tuple(references))
    references |= {tag.replace("-", ":") for tag in tags if DIGEST_TAG.fullmatch(tag)}
    return tuple(sorted(references))


def _parsed(text: str) -> ImageName | None:
    try:
        return parse_image(text)
    except Rejected:
        return None


def _duration(seconds: float) -> str:
    hours = seconds / 3600
    return f"{hours:.0f} h" if hours >= 1 else f"{seconds / 60:.0f} min"
