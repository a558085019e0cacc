"""Decides whether to pull an image, and describes a pull's progress and failure."""

from __future__ import annotations

import enum
from dataclasses import dataclass, field

import msgspec

from skep.domain.download_limits import (
    DESCRIPTORS_LIMIT,
    OVER_LIMIT,
    LimitExceeded,
    StallDetector,
    check_count,
)
from skep.domain.messages.session import RegistryCredentials
from skep.domain.rows.problems import ProblemCode
from skep.domain.spec.container import PullPolicy
from skep.domain.spec.imagename import DOCKER_HUB, ImageName
from skep.errors import Rejected, Retryable
from skep.worker.engine.core.causes import TaskRejected, build_cause

_MEGABYTE = 1_000_000
# Engine messages are truncated to fit in a table row.
REASON_LIMIT = 300
# An engine message can quote a registry's entire response.
MESSAGE_LIMIT = 16 * 1024


class DiskFull(Retryable):
    """The node does not have enough disk space for an image."""


class PullDecision(enum.Enum):
    """The outcome of applying a pull policy."""

    USE = "use the local image"
    PULL = "pull from the registry"
    REFUSE = "not present, and pulling is not allowed"


def decide_pull(policy: PullPolicy, *, is_present: bool, is_pinned: bool) -> PullDecision:
    """Decide whether to pull an image. A local image pinned by digest is never pulled again."""
    if is_present and (is_pinned or policy is not PullPolicy.ALWAYS):
        return PullDecision.USE
    return PullDecision.REFUSE if policy is PullPolicy.NEVER else PullDecision.PULL


# ------------------------------------------------------------------------------------ progress


class _Detail(msgspec.Struct, frozen=True):
    current: int = 0
    total: int = 0


class PullLine(msgspec.Struct, frozen=True):
    """One line of the engine's pull progress, for a single layer (`id`) or the whole image."""

    status: str = ""
    id: str = ""
    progress_detail: _Detail | None = msgspec.field(name="progressDetail", default=None)
    error: str = ""


def read_line(line: bytes) -> PullLine:
    """Parse one progress line. Raises msgspec.DecodeError if it is invalid."""
    return msgspec.json.decode(line, type=PullLine)


@dataclass
class _Layer:
    current: int = 0
    total: int = 0
    is_loaded: bool = False
    is_waiting: bool = True


@dataclass
class PullProgress:
    """The progress of one pull.

    Sizes are compressed sizes. A layer's size is reported when its download starts.
    """

    image: str
    _layers: dict[str, _Layer] = field(default_factory=dict)

    def update_and_check(self, line: PullLine, pace: StallDetector, now: float) -> None:
        """Apply one progress line and enforce the pull's limits.

        Engines download only a few layers at a time across all pulls, so one very slow pull would
        block the rest.

        Raises:
            LimitExceeded: The image has too many layers.
            TooSlow: The download rate is below the minimum.
        """
        layer = self._layers.get(line.id, _Layer())
        previous_bytes = layer.current
        was_idle = all(tracked.is_waiting or tracked.is_loaded for tracked in self._layers.values())
        self.update(line)
        # Podman counts the configuration as a layer.
        check_count("the number of layers", len(self._layers) - 1, DESCRIPTORS_LIMIT)
        if was_idle:
            pace.restart(now)
        elif line.status == "Downloading":
            pace.add(max(self._layers.get(line.id, layer).current - previous_bytes, 0), now)

    def update(self, line: PullLine) -> None:
        """Apply one progress line."""
        if not line.id:
            return
        detail = line.progress_detail or _Detail()
        match line.status:
            case "Pulling fs layer" | "Waiting":
                self._layers.setdefault(line.id, _Layer())
            case "Downloading":
                layer = self._layers.setdefault(line.id, _Layer())
                layer.is_waiting = False
                layer.current, layer.total = detail.current, max(detail.total, detail.current)
            case "Verifying Checksum" | "Download complete" | "Extracting" | "Pull complete":
                layer = self._layers.setdefault(line.id, _Layer())
                layer.is_waiting, layer.is_loaded = False, True
                layer.current = layer.total
            case _:
                pass  # "Already exists", "Pulling from ...": nothing to download.

    @property
    def text(self) -> str:
        """A progress message for users, such as "pulling nginx:1.25: 34 % of 120 MB"."""
        layers = self._layers.values()
        total = sum(layer.total for layer in layers)
        done = sum(layer.current for layer in layers)
        waiting = sum(layer.is_waiting for layer in layers)
        if layers and all(layer.is_loaded for layer in layers):
            size = f" {_megabytes(total)}" if total else ""
            return f"pulling {self.image}: unpacking{size}"
        if not total:
            return f"pulling {self.image}"
        more = f" and {waiting} more layers" if waiting > 1 else " and 1 more layer"
        rest = more if waiting else ""
        return f"pulling {self.image}: {100 * done // total} % of {_megabytes(total)}{rest}"


def _megabytes(size: int) -> str:
    return f"{size / _MEGABYTE:.0f} MB" if size >= 10 * _MEGABYTE else f"{size / _MEGABYTE:.1f} MB"


# ------------------------------------------------------------------------------------ failures

# Engine and registry error messages, in lowercase. There are no error codes, so the first match
# wins.
_NO_SPACE = ("no space left on device", "disk quota exceeded")
_WRONG_PLATFORM = (
    "no matching manifest for",
    "no match for platform",
    "does not match the specified platform",
    "cannot be used on this platform",
    "choosing an image from manifest list",
    "no image found in manifest list",
)
_DENIED = (
    "unauthorized",
    "authentication required",
    "no basic auth credentials",
    "access denied",
    "access to the resource is denied",
    "denied:",
    "invalid username/password",
    "incorrect username or password",
    "403 forbidden",
)
_MISSING = ("manifest unknown", "not found", "name unknown", "no such image", "unknown manifest")
_RATE_LIMITED = ("toomanyrequests", "too many requests", "http 429")
_NO_TLS = ("server gave http response to https client", "x509:", "certificate")
_UNREACHABLE = (
    "dial tcp",
    "no such host",
    "connection refused",
    "connection reset",
    "network is unreachable",
    "i/o timeout",
    "timeout",
    "deadline exceeded",
    "request canceled",
    ": eof",
    "unexpected eof",
    "unexpected http status: 5",
    "unexpected status code 5",
    "error parsing http 5",
    "server misbehaving",
)


def translate_pull_error(
    message: str, image: ImageName, login: RegistryCredentials | None
) -> Rejected | Retryable:
    """Convert the engine's message for a failed pull or lookup into an error.

    Errors that a retry on this node cannot fix become Rejected, so that another node is tried.
    """
    message = message[:MESSAGE_LIMIT]
    # Strip the image name, which could contain any of the phrases.
    lowered = message.lower().replace(image.repository, "")
    if image.tag:
        lowered = lowered.replace(f":{image.tag.lower()}", "").replace(f"/{image.tag.lower()}", "")
    server = image.server
    what = f'image "{image.familiar}"'
    if OVER_LIMIT in message:
        return LimitExceeded(f"{what}: {_shorten(message.rpartition('manifest unknown: ')[2])}")
    if _contains_any(lowered, _NO_SPACE):
        return DiskFull(f"{what}: no space left on this node's disk: {_shorten(message)}")
    if _contains_any(lowered, _WRONG_PLATFORM):
        return TaskRejected(
            f"{what} is not built for this node's architecture: {_shorten(message)}",
            build_cause(ProblemCode.WRONG_PLATFORM, image=image.familiar),
        )
    if _contains_any(lowered, _RATE_LIMITED):
        return Retryable(f"{what}: too many requests to registry {server}: {_shorten(message)}")
    if _contains_any(lowered, _DENIED):
        return _denied(what, server, login, message)
    if _contains_any(lowered, _NO_TLS):
        return Retryable(f"{what}: registry {server} is not trusted: {_shorten(message)}")
    if _contains_any(lowered, _MISSING):
        return TaskRejected(
            f"{what}: registry {server} has no such image",
            build_cause(ProblemCode.NO_IMAGE, image=image.familiar),
        )
    if _contains_any(lowered, _UNREACHABLE):
        return Retryable(f"{what}: cannot reach registry {server}: {_shorten(message)}")
    return Retryable(f"{what}: {_shorten(message)}")


def _denied(
    what: str, server: str, login: RegistryCredentials | None, message: str
) -> Rejected | Retryable:
    if login is not None:
        return Rejected(
            f"{what}: registry {server} rejected the credentials of {login.username!r} or denied "
            f"access to this image; see `skep registry login {server}`: {_shorten(message)}"
        )
    # Retryable, because a restarted agent may not have received its credentials from the leader
    # yet.
    problem = "image does not exist or " if server == DOCKER_HUB else "image "
    return Retryable(
        f"{what}: {problem}requires authentication; run 'skep registry login {server}'"
    )


def _contains_any(text: str, phrases: tuple[str, ...]) -> bool:
    return any(phrase in text for phrase in phrases)


def _shorten(message: str) -> str:
    line = " ".join(message.split())
    return line if len(line) <= REASON_LIMIT else f"{line[: REASON_LIMIT - 1]}…"
