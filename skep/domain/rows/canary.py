"""The progress of a canary or blue-green release. In both, the new revision is "the canary"."""

from __future__ import annotations

import enum

from skep.domain.base import Struct
from skep.domain.rows.analysis import CanaryAnalysis
from skep.domain.tasktext import Text


class CanaryPhase(enum.Enum):
    """The phase of a canary or blue-green release."""

    STARTING = "starting"
    """The tasks for the current step are starting. The previous step's share still applies."""
    RUNNING = "running"
    """The canary has the share of the current step."""
    SWITCHED = "switched"
    """A promoted blue-green release has all traffic, and the old tasks are on standby."""
    PROMOTED = "promoted"
    """The remaining old tasks are replaced as in a rolling update."""
    ABORTED = "aborted"

    @property
    def is_undecided(self) -> bool:
        """Whether the release has been neither promoted nor aborted."""
        return self in (CanaryPhase.STARTING, CanaryPhase.RUNNING)

    @property
    def keeps_stable(self) -> bool:
        """Whether the stable revision has all of its tasks, so that the release can be aborted."""
        return self.is_undecided or self is CanaryPhase.SWITCHED


class CanaryStatus(Struct, frozen=True, kw_only=True):
    """The status of a canary or blue-green release. It is retained after the release finishes."""

    revision: int
    """The task revision of the canary."""
    stable_revision: int
    """The task revision of the stable tasks."""
    phase: CanaryPhase = CanaryPhase.STARTING
    since_ns: int = 0
    """When the phase started. While RUNNING, this is when the step's share took effect."""
    step: int = 0
    """The current step of an automatic canary, from 0."""
    share: int = 0
    """The percentage of requests that the canary receives."""
    bucket_order: tuple[int, ...] = ()
    """All buckets, in the order in which the canary takes them over."""
    is_held: bool = False
    """Whether an automatic release has paused until a user promotes, aborts or resumes it."""
    is_withdrawn: bool = False
    """Whether it paused for a suspected regression, and has lost its share. Otherwise, it paused
    for a lack of evidence.
    """
    resumed_at_ns: int = 0
    """When a user last resumed the release, which starts its analysis again."""
    verdict: Text = ""
    """Why the release was promoted, aborted or paused."""
    analysis: CanaryAnalysis | None = None
    """The metrics of an automatic canary, updated about every 10 seconds."""
    is_aborted_by_user: bool = False
    """Whether a user has aborted the release, rather than a failure or the analysis."""
