"""Docker API paths, built so that a name cannot address another object or inject parameters."""

from __future__ import annotations

import re
from dataclasses import dataclass

from skep.domain.spec.imagename import registry_of

# Matches fixed path segments, IDs, and container and volume names. None of them needs escaping.
_SEGMENT = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.:-]*")


@dataclass(frozen=True)
class ImageReference:
    """An image name or ID in a path. Unlike other segments, it may contain slashes."""

    text: str


class ApiPath:
    """An API path made of separate segments, such as `ApiPath("containers", name, "json")`.

    It is prefixed with the negotiated API version unless `versioned` is false.
    """

    def __init__(self, *segments: str | ImageReference, versioned: bool = True) -> None:
        self._segments = segments
        self.versioned = versioned

    def __truediv__(self, segment: str | ImageReference) -> ApiPath:
        return ApiPath(*self._segments, segment, versioned=self.versioned)

    def render(self) -> str:
        """Return the path without a leading slash. Raises ValueError for an invalid segment."""
        return "/".join(map(_render_segment, self._segments))


def _render_segment(segment: str | ImageReference) -> str:
    if isinstance(segment, ImageReference):
        text, is_valid = segment.text, bool(registry_of(segment.text))
    else:
        text, is_valid = segment, bool(_SEGMENT.fullmatch(segment))
    if not is_valid:
        raise ValueError(f"{text[:80]!r} is not a valid name")
    return text
