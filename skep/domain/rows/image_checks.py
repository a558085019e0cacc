"""What registries have reported about the image tags that services use."""

from __future__ import annotations

import enum

from skep.domain.base import Pairs, Struct
from skep.domain.rows.objects import Object

CHECKS_OFF = "image checks are turned off"
"""The `ImageStatus.reason` in a cluster that does not check images."""


class TagList(Struct, frozen=True, kw_only=True):
    """What a repository's list of tags contains for one tag; see `skep.domain.tags`."""

    newer_tag: str = ""
    """The highest tag of the same form and major version, if it is higher."""
    newer_major_tag: str = ""
    """The highest tag of the same form in a later major version."""
    pages: int = 0
    """The number of requests that it took."""
    problem: str = ""
    """Why the list is missing or incomplete."""


class NotifiedImage(Struct, frozen=True, kw_only=True):
    """An image that a tag has moved to."""

    digest: str
    platforms: Pairs = ()


class ImageCheck(Object, frozen=True, kw_only=True):
    """The last check of a tag that services use. The API never returns this row.

    There is a row for each set of credentials that the tag is pulled with.
    """

    image: str
    """The full reference, such as "docker.io/library/nginx:1.25"."""
    credentials_name: str = ""
    digest: str = ""
    """The tag's digest at the last successful check."""
    changed_at_ns: int = 0
    """Since when every successful check has returned `digest`."""
    checked_at_ns: int = 0
    """When the last successful check started, or 0."""
    attempted_at_ns: int = 0
    """When the last check started, or 0."""
    requested_at_ns: int = 0
    """When a user last requested a check, or 0."""
    error: str = ""
    """Why the last check failed, or "" if it succeeded."""
    failures: int = 0
    """The number of consecutive checks that have failed."""
    platforms: Pairs = ()
    """The platforms of `digest`; see `RunSpec.image_platforms`."""
    has_platforms: bool = False
    """Whether they have been fetched, which happens only while a service runs another digest."""
    platforms_error: str = ""
    """Why they could not be fetched."""
    tags: TagList = TagList()
    tags_listed_at_ns: int = 0
    """When the tags were last requested, or 0."""
    notified_images: tuple[NotifiedImage, ...] = ()
    """The latest images that notifications have reported."""
    notified_tags: tuple[str, ...] = ()
    """The latest newer tags that notifications have reported."""


class ManifestFetch(Struct, frozen=True, kw_only=True):
    """A request that a registry may count as a pull."""

    at_ns: int
    user: str = ""
    """The deployer that it is charged to, if any."""


class RegistryBackoff(Struct, frozen=True, kw_only=True):
    """A registry's demand that no requests be made with some credentials for a while."""

    credentials_name: str = ""
    until_ns: int
    user: str = ""
    """The deployer whose check has caused it, if any."""


class RegistryUsage(Object, frozen=True, kw_only=True):
    """What limits the checks at a registry. Its ID is the registry's address."""

    fetches: tuple[ManifestFetch, ...] = ()
    backoffs: tuple[RegistryBackoff, ...] = ()


class ImageState(enum.Enum):
    """Whether a service runs the latest image."""

    UNKNOWN = "unknown"
    UP_TO_DATE = "up_to_date"
    """The tag has not moved, and there is no newer tag of the same form."""
    MOVED = "moved"
    """The tag has a different image for a platform that the service can use."""
    NEWER_TAG = "newer_tag"
    """The tag has not moved, but there is a newer tag of the same form."""
    PINNED = "pinned"
    """The reference contains a digest, so it is not checked."""
    BUILT_IN = "built_in"
    """The image is in the built-in registry, so it is not checked."""
    LOCAL = "local"
    """The image is never pulled, so it is not checked."""


class ImageStatus(Struct, frozen=True, kw_only=True):
    """How a service's image compares with its registry."""

    state: ImageState = ImageState.UNKNOWN
    reason: str = ""
    """What is not known, and why."""
    digest: str = ""
    """The tag's digest in the registry, if there is a current result."""
    changed_at_ns: int = 0
    """Since when every successful check has returned `digest`."""
    checked_at_ns: int = 0
    """The time of the last successful check, or 0."""
    newer_tag: str = ""
    """The highest tag of the same form and major version, if it is higher."""
    newer_major_tag: str = ""
    """The highest tag of the same form in a later major version."""

    @property
    def is_outdated(self) -> bool:
        """Whether a newer image is known to exist."""
        return self.state is ImageState.MOVED or bool(self.newer_tag or self.newer_major_tag)


class CheckImagesRequest(Struct, frozen=True, kw_only=True):
    """Checks the images of the caller's services now, as far as the rate limits allow."""

    stack: str = ""
    """The name of a stack. Defaults to all services."""


class CheckImagesResponse(Struct, frozen=True, kw_only=True):
    """The progress of the checks. Their results are in `ServiceView.image_status`."""

    pending: int = 0
    """The number of checks that had not finished when the leader stopped waiting."""
