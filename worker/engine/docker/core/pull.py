"""Decides whether to pull an image, and describes a pull's progress and failure."""

from __future__ import annotations

import enum
from dataclasses import dataclass, field

import msgspec

from skep.domain.download_limits import (
    DESCRIPTORS_LIMIT,
    OVER_LIMIT,
    LimitExceeded,
    Pace,
    check_count,
)
from skep.domain.messages.session import RegistryLogin
from skep.domain.spec.container import PullPolicy
from skep.domain.spec.imagename import DOCKER_HUB, ImageName
from skep.errors import Rejected, Retryable
from skep.worker.engine.core import causes

_MEGABYTE = 1_000_000
# An engine's message is cut to the length of a table's line.
WHY_LIMIT = 300
# An engine's message can quote a registry's whole response.
MESSAGE_LIMIT = 16 * 1024


class DiskFull(Retryable):
    """This node has no space for an image."""


class Choice(enum.Enum):
    """The ways to get an image."""

    USE = "use what is here"
    PULL = "ask its registry"
    REFUSE = "not here, and not to be pulled"


def choose(policy: PullPolicy, *, is_here: bool, is_pinned: bool) -> Choice:
    """Decides how to get an image that this node has or lacks. If a digest pins its content, the
    registry needn't be asked for a newer one."""
    if is_here and (is_pinned or policy is not PullPolicy.ALWAYS):
        return Choice.USE
    return Choice.REFUSE if policy is PullPolicy.NEVER else Choice.PULL


# ------------------------------------------------------------------------------------ progress


class _Detail(msgspec.Struct, frozen=True):
    current: int = 0
    total: int = 0


class PullLine(msgspec.Struct, frozen=True):
    """One line of an engine's progress: of one layer (`id`), or of all."""

    status: str = ""
    id: str = ""
    progress_detail: _Detail | None = msgspec.field(name="progressDetail", default=None)
    error: str = ""


def read_line(line: bytes) -> PullLine:
    """Read one line. Raises msgspec.DecodeError."""
    return msgspec.json.decode(line, type=PullLine)


@dataclass
class _Layer:
    current: int = 0
    total: int = 0
    is_loaded: bool = False
    is_waiting: bool = True


@dataclass
class Progress:
    """The progress of one pull. Sizes are compressed; a layer's is known once its download
    begins."""

    image: str
    _layers: dict[str, _Layer] = field(default_factory=dict)

    def follow(self, line: PullLine, pace: Pace, now: float) -> None:
        """Apply one line, and check the pull against its limits. Engines download only a few layers
        at a time for all pulls together, so one that trickles would block the others.

        Raises:
            LimitExceeded: The image has too many layers.
            TooSlow: Its downloads do not keep their pace.
        """
        layer = self._layers.get(line.id, _Layer())
        before = layer.current
        was_idle = all(other.is_waiting or other.is_loaded for other in self._layers.values())
        self.take(line)
        # Podman counts the configuration as a layer.
        check_count("the number of layers", len(self._layers) - 1, DESCRIPTORS_LIMIT)
        if was_idle:
            pace.restart(now)
        elif line.status == "Downloading":
            pace.add(max(self._layers.get(line.id, layer).current - before, 0), now)

    def take(self, line: PullLine) -> None:
        """Apply one line."""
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
        """The progress for users: "pulling nginx:1.25: 34 % of 120 MB"."""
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

# Errors of engines and registries, in lower case. There are no codes, so the first match counts.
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
_BUSY = ("toomanyrequests", "too many requests", "http 429")
_NO_TLS = ("server gave http response to https client", "x509:", "certificate")
_UNREACHED = (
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


def failure(said: str, image: ImageName, login: RegistryLogin | None) -> Rejected | Retryable:
    """The error of a failed pull or lookup, by the engine's message. One that a retry on this node
    can't solve is Rejected, so that another node is tried."""
    said = said[:MESSAGE_LIMIT]
    # The image's name may contain any of these words.
    low = said.lower().replace(image.repository, "")
    if image.tag:
        low = low.replace(f":{image.tag.lower()}", "").replace(f"/{image.tag.lower()}", "")
    server = image.server
    what = f'image "{image.familiar}"'
    if OVER_LIMIT in said:
        return LimitExceeded(f"{what}: {_short(said.rpartition('manifest unknown: ')[2])}")
    if _has(low, _NO_SPACE):
        return DiskFull(f"{what}: no space left on this node's disk: {_short(said)}")
    if _has(low, _WRONG_PLATFORM):
        return Rejected(f"{what} {causes.NOT_BUILT_FOR_NODE}'s architecture: {_short(said)}")
    if _has(low, _BUSY):
        return Retryable(f"{what}: too many requests to registry {server}: {_short(said)}")
    if _has(low, _DENIED):
        return _denied(what, server, login, said)
    if _has(low, _NO_TLS):
        return Retryable(f"{what}: registry {server} can't be trusted: {_short(said)}")
    if _has(low, _MISSING):
        return Rejected(f"{what}: registry {server} {causes.NO_SUCH_IMAGE}")
    if _has(low, _UNREACHED):
        return Retryable(f"{what}: registry {server} can't be reached: {_short(said)}")
    return Retryable(f"{what}: {_short(said)}")


def _denied(what: str, server: str, login: RegistryLogin | None, said: str) -> Rejected | Retryable:
    if login is not None:
        return Rejected(
            f"{what}: registry {server} refuses the login of {login.username!r}, or its "
            f"access to this image; see `skep registry login {server}`: {_short(said)}"
        )
    # After an agent's start, the login may still have to arrive from the leader.
    absent = "there is no such image, or it " if server == DOCKER_HUB else "it "
    return Retryable(f"{what}: {absent}needs a login: skep registry login {server}")


def _has(low: str, words: tuple[str, ...]) -> bool:
    return any(word in low for word in words)


def _short(said: str) -> str:
    line = " ".join(said.split())
    return line if len(line) <= WHY_LIMIT else f"{line[: WHY_LIMIT - 1]}…"
