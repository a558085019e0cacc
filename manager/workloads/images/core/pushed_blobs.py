"""Derives the blob list of a pushed image from the client's manifests.

Other nodes fetch and serve the blobs in this list, so the receiving node must not control it.
"""

from __future__ import annotations

import contextlib

from skep.domain.digest import compute_digest
from skep.domain.manifest import References, parse_references
from skep.domain.messages.images import PushOutput
from skep.domain.rows.images import Blob
from skep.errors import Rejected
from skep.manager.workloads.images.core.registry import BLOBS_LIMIT

# Maximum number of references tracked per push. An index with 30 platforms has about 1,000.
REFERENCES_LIMIT = 20 * BLOBS_LIMIT


class PushedManifests:
    """The manifests that a client has sent in one push."""

    def __init__(self) -> None:
        self._references: dict[Blob, References] = {}
        self._count = 0

    def add(self, data: bytes) -> Blob:
        """Record a manifest or an index, and return its blob descriptor.

        Raises:
            Rejected: The push has more than `REFERENCES_LIMIT` references.
        """
        manifest = Blob(digest=compute_digest(data), size_bytes=len(data))
        if manifest not in self._references:
            # The node reports an invalid manifest to the client.
            with contextlib.suppress(Rejected):
                parts = self._references[manifest] = parse_references(data)
                self._count += len(parts.blobs) + len(parts.manifests)
        if self._count > REFERENCES_LIMIT:
            raise Rejected(f"the manifests of one push may list at most {REFERENCES_LIMIT} blobs")
        return manifest

    def derive_blobs(self, manifest: Blob, reported: tuple[Blob, ...]) -> tuple[Blob, ...]:
        """Return all blobs of an image, starting with the manifest.

        `reported` is the node's blob list. It is used only if an index refers to a manifest that
        was sent in an earlier push.

        Raises:
            Rejected: The node's list contradicts the manifests.
        """
        parts = self._references.get(manifest)
        if parts is None:
            raise Rejected("it accepted an invalid manifest")
        blobs = dict.fromkeys((manifest, *parts.blobs, *parts.manifests))
        children = [self._references.get(child) for child in parts.manifests]
        for child in filter(None, children):
            blobs.update(dict.fromkeys(child.blobs))
        is_complete = all(children)
        if blobs.keys() - set(reported) or (is_complete and set(reported) - blobs.keys()):
            raise Rejected("its list of blobs differs from the manifest")
        return tuple(blobs | dict.fromkeys(reported))


def check_output(output: PushOutput) -> None:
    """Raise Rejected if a node's response to a push contains an invalid blob."""
    if not all(blob.is_valid for blob in (*output.blobs, *(layer.blob for layer in output.layers))):
        raise Rejected("it lists a blob with an invalid digest or size")
