"""The settings of canary and blue-green releases; see docs/guides/canary-releases.md."""

from __future__ import annotations

import enum

from skep.domain.base import SECOND_NS, Struct

BUCKETS = 20
"""The ingress router divides a service's clients into this many equal groups."""
FULL_SHARE = 100
BUCKET_SHARE = FULL_SHARE // BUCKETS
"""The percentage of requests in one bucket. Every share is a multiple of it."""
DEFAULT_SHARE = 10


class UpdateStrategy(enum.Enum):
    """How a new revision takes over a service's traffic."""

    ROLLING = "rolling"
    CANARY = "canary"
    BLUE_GREEN = "blue_green"


class CanaryPromotion(enum.Enum):
    """Whether Skep or a user promotes the new revision."""

    AUTO = "auto"
    MANUAL = "manual"


class NoEvidenceAction(enum.Enum):
    """What happens to an automatic release of which only the health could be observed."""

    PROMOTE = "promote"
    PAUSE = "pause"


class CanaryStep(Struct, frozen=True, kw_only=True):
    """One step of an automatic canary release."""

    share: int
    """The percentage of requests that the new revision receives."""
    duration_ns: int
    """The minimum duration of the step."""


DEFAULT_STEPS = tuple(
    CanaryStep(share=share, duration_ns=duration_s * SECOND_NS)
    for share, duration_s in ((10, 30), (25, 60), (50, 90))
)


class CanaryPolicy(Struct, frozen=True, kw_only=True):
    """A service's update strategy and its settings."""

    strategy: UpdateStrategy = UpdateStrategy.ROLLING
    promote: CanaryPromotion | None = None
    """If absent, only a canary without `share` is promoted automatically."""
    share: int | None = None
    """The percentage of requests that a manual canary receives. Defaults to 10."""
    steps: tuple[CanaryStep, ...] = ()
    """The steps of an automatic canary. Defaults to 10% for 30 s, 25% for 60 s and 50% for 90 s."""
    test_host: str = ""
    """A host name that always reaches the latest revision."""
    keep_old_ns: int = 30 * SECOND_NS
    """How long the old tasks of a blue-green release keep running after the promotion."""
    judges_latency: bool = True
    """Whether an automatic canary is also paused for being slower than the stable revision."""
    warmup_ns: int = 30 * SECOND_NS
    """How long the latency of a new task is ignored."""
    min_requests: int = 300
    """The number of requests that an automatic canary must serve successfully."""
    timeout_ns: int = 600 * SECOND_NS
    """How long an automatic canary waits for `min_requests`."""
    on_no_evidence: NoEvidenceAction = NoEvidenceAction.PAUSE

    @property
    def is_enabled(self) -> bool:
        """Whether a new revision runs alongside the stable one until it is promoted."""
        return self.strategy is not UpdateStrategy.ROLLING

    @property
    def is_blue_green(self) -> bool:
        """Whether all traffic switches to the new revision at once."""
        return self.strategy is UpdateStrategy.BLUE_GREEN

    @property
    def is_automatic(self) -> bool:
        """Whether the new revision is promoted without a user."""
        if self.promote is not None:
            return self.promote is CanaryPromotion.AUTO
        return self.strategy is UpdateStrategy.CANARY and self.share is None

    @property
    def is_judged(self) -> bool:
        """Whether this is an automatic canary, which advances through `effective_steps`."""
        return self.strategy is UpdateStrategy.CANARY and self.is_automatic

    @property
    def promotes_on_health(self) -> bool:
        """Whether an automatic release is promoted even without evidence from requests."""
        return self.on_no_evidence is NoEvidenceAction.PROMOTE

    @property
    def effective_steps(self) -> tuple[CanaryStep, ...]:
        """The steps of an automatic canary, or the default steps."""
        return self.steps or DEFAULT_STEPS

    def share_at(self, step: int) -> int:
        """Return the new revision's percentage of requests in a step. -1 is the last step."""
        if self.is_judged:
            return self.effective_steps[min(step, len(self.effective_steps) - 1)].share
        if self.is_blue_green:
            return 0
        return DEFAULT_SHARE if self.share is None else self.share


NO_CANARY = CanaryPolicy()
