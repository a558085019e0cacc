"""Images that the cluster keeps itself: pushing them, and the questions of nodes that share them.

A push is a stream (Execution/Push) that the leader connects with a node, which stores the blobs.
Each request has a number, which its answer repeats. Parts of blobs have no answer.
"""

from __future__ import annotations

from skep.domain.base import Struct
from skep.domain.rows.images import Blob, Image


class PushRequest(Struct, frozen=True, kw_only=True):
    """The first message of a client that pushes images with this `name`, such as "shop/web": it has
    neither a server nor a tag, and begins with the stack's name. `full` are the ids of nodes that
    have had no room for them. After an interruption, `node` is the one that has the first blobs."""

    name: str
    full: tuple[str, ...] = ()
    node: str = ""


class PushJob(Struct, frozen=True, kw_only=True):
    """The same for the node. Blobs of the `readable` images (by their digests) may become part of
    the new one."""

    name: str
    readable: tuple[str, ...] = ()


class BlobPart(Struct, frozen=True, kw_only=True):
    """The next bytes of a blob, at most 1 MiB. The client chooses an `upload` for each blob, and
    may send several blobs at a time."""

    upload: str
    data: bytes


class BlobEnd(Struct, frozen=True, kw_only=True):
    """The end of a blob, which must have this digest, "sha256:..."."""

    upload: str
    digest: str


class Manifest(Struct, frozen=True, kw_only=True):
    """A manifest or an index. The cluster must have all that it refers to. With a `tag` it becomes
    an image of the cluster; without one it is a part of an index that follows."""

    data: bytes
    tag: str = ""


class Layer(Struct, frozen=True, kw_only=True):
    """A layer by the digest of its uncompressed content (`diff_id`), and the blob that has it."""

    diff_id: str
    blob: Blob


class PushInput(Struct, frozen=True, kw_only=True):
    """One of these. `find` asks which of these blobs (digests) needn't be sent, `layers` the same
    for uncompressed layers: engines compress the same one differently."""

    number: int = 0
    find: tuple[str, ...] = ()
    part: BlobPart | None = None
    end: BlobEnd | None = None
    manifest: Manifest | None = None
    layers: tuple[str, ...] = ()


class PushOutput(Struct, frozen=True, kw_only=True):
    """The answer to a request: the blobs or layers that were found, or that are stored now. For a
    manifest with a tag, `blobs` are all of the image, and `image` is its name for services, such as
    "skep.internal/shop/web:1@sha256:...". `problem` says why the request has failed, in words for
    users; if the node's disk `is_full`, all others will fail as well. `node` is the node's id."""

    number: int = 0
    blobs: tuple[Blob, ...] = ()
    image: str = ""
    problem: str = ""
    is_full: bool = False
    layers: tuple[Layer, ...] = ()
    node: str = ""


class LocateImageRequest(Struct, frozen=True, kw_only=True):
    """A node asks for an image (by its digest) that it needs for a task, or should keep."""

    digest: str


class ImageSources(Struct, frozen=True, kw_only=True):
    """An image's blobs, and the addresses of the nodes that have them."""

    blobs: tuple[Blob, ...] = ()
    addresses: tuple[str, ...] = ()


class LocatePulledRequest(Struct, frozen=True, kw_only=True):
    """A node asks where it gets an image of a registry, by its digest."""

    digest: str


class PulledSources(Struct, frozen=True, kw_only=True):
    """The addresses of nodes that use the same image. `first` are to be asked first: they pass the
    image on while it arrives, and only the first node of all asks the registry. `others` may have
    all of it from earlier. The node `is_keeper` if it should keep its copy for others. Nothing is
    shared unless there `are_others` who could need it."""

    first: tuple[str, ...] = ()
    others: tuple[str, ...] = ()
    is_keeper: bool = False
    are_others: bool = False


class CheckReaderRequest(Struct, frozen=True, kw_only=True):
    """A node asks whether another one, which has shown this certificate (PEM), may read an image.
    For one of a registry, `repository` is its name without tag and digest, and `login` the name of
    the login with which it was read there, "" for none: the reader has a task that may use it."""

    certificate: bytes
    digest: str
    repository: str = ""
    login: str = ""


class CheckReaderResponse(Struct, frozen=True, kw_only=True):
    """It may."""


class ImageReport(Struct, frozen=True, kw_only=True):
    """A node reports that it has all of an image that it should keep, or why not; or that it
    `needs_room`, for which the cluster may give up an image that no service uses."""

    digest: str = ""
    problem: str = ""
    needs_room: bool = False


class ImageReportResponse(Struct, frozen=True, kw_only=True):
    """Acknowledges an `ImageReport`."""


class ImageNeedsRequest(Struct, frozen=True, kw_only=True):
    """A node checks which images are still needed before it deletes any. Each reference is a digest
    ("sha256:...") or a full name with a tag ("docker.io/library/nginx:1.27")."""

    references: tuple[str, ...] = ()


class NeededImage(Struct, frozen=True, kw_only=True):
    """One use of a requested `reference` by a service or a retained revision. The image can be
    fetched again if it `is_stored` in the cluster's image store, or if its registry still serves
    `source`. With neither, it can't."""

    reference: str
    source: str = ""
    is_stored: bool = False


class ImageNeeds(Struct, frozen=True, kw_only=True):
    """The response to an `ImageNeedsRequest`. References that it omits are not needed."""

    images: tuple[NeededImage, ...] = ()


class ReadBlobRequest(Struct, frozen=True, kw_only=True):
    """The first message of a node that reads a blob of an image from another one, from an offset
    on. `repository` and `login` are as in CheckReaderRequest. If it `is_complete`, the other node
    gives only what it has, and gets nothing from elsewhere."""

    image: str
    digest: str
    offset: int = 0
    repository: str = ""
    login: str = ""
    is_complete: bool = False


class BlobData(Struct, frozen=True, kw_only=True):
    """The next bytes of the blob."""

    data: bytes


class ListImagesRequest(Struct, frozen=True, kw_only=True):
    """Requests the images that the cluster keeps itself."""

    is_stale: bool = False


class ListImagesResponse(Struct, frozen=True, kw_only=True):
    """Images by name, the newest of each first."""

    images: tuple[Image, ...] = ()
    version: int = 0
