"""Measures a path's packet loss and round-trip time from the probes that it gets anyway.

Probes are numbered, and one counts as lost only when a later probe is answered. A slow response is
therefore never mistaken for a lost one. Consecutive losses are one *gap*, so a single outage of any
length does not make a path lossy.

The verdict is a CUSUM test: each gap raises a score, and each other response lowers it. The score
grows on a path that loses more than about 9% of its probes, and the verdict stands until the loss
has fallen below about 5%.
"""

from __future__ import annotations

from dataclasses import dataclass

# A gap outweighs this many responses, while the path is clean and while it is lossy.
GAP_SCORE, LOSSY_GAP_SCORE = 10, 20
# At least four gaps.
LOSSY_SCORE = 35
# The responses in a row that clear the verdict. Each relapse doubles them, which damps flapping.
RECOVERY_RESPONSES, MAX_RECOVERY_RESPONSES = 45, 360
# A path that has been clean for this many responses starts over.
FORGIVEN_RESPONSES = 600
# The loss is averaged over roughly this many probes.
WINDOW = 128
# A longer gap is an outage rather than random loss.
COUNTED_GAP_LIMIT = 12
# The median ignores a probe that had to wait for ARP or a WireGuard handshake.
RTT_SAMPLES = 5
# Enough for 16 more attempts, which all fail in 1% of cases if 75% of the round trips are lost.
LOSS_ALLOWANCE_S = 8.0


@dataclass(slots=True)
class PathQuality:
    """The measurements of one path.

    Attributes:
        sent: The number of the latest probe.
        is_lossy: Whether the path loses packets persistently.
    """

    sent: int = 0
    is_lossy: bool = False
    _answered: int | None = None
    _score: int = 0
    _recovery: int = 0
    _clean: int = 0
    # Lost and total probes: recently, and since the score was last 0.
    _window: tuple[float, float] = (0.0, 0.0)
    _episode: tuple[int, int] = (0, 0)
    _rtts_s: tuple[float, ...] = ()

    @property
    def loss(self) -> float:
        """The fraction of recent round trips that were lost."""
        lost, total = self._window
        return lost / total if total else 0.0

    @property
    def rtt_s(self) -> float:
        """The typical round-trip time, or 0 if it is unknown."""
        return sorted(self._rtts_s)[(len(self._rtts_s) - 1) // 2] if self._rtts_s else 0.0

    @property
    def allowance_s(self) -> float:
        """How much longer than on a fast, clean path a peer may be silent before it has failed."""
        return 2 * self.rtt_s + (LOSS_ALLOWANCE_S if self.is_lossy else 0.0)

    @property
    def is_in_doubt(self) -> bool:
        """Whether the path has lost probes recently, but too few for a verdict."""
        return self._score > 0 and not self.is_lossy

    def skip_unanswered(self) -> None:
        """Do not count the current gap, because the path is not its cause."""
        self._answered = None

    def mark_lossy(self) -> None:
        """Consider the path lossy until it has recovered."""
        self._recovery = min(2 * self._recovery, MAX_RECOVERY_RESPONSES) or RECOVERY_RESPONSES
        self.is_lossy, self._score, self._clean = True, self._recovery, 0
        self._window = self._episode

    def record_rtt(self, rtt_s: float) -> None:
        """Record a round-trip time."""
        self._rtts_s = (*self._rtts_s[1 - RTT_SAMPLES :], rtt_s)

    def record_response(self, number: int) -> None:
        """Record the response to a probe. Duplicates are ignored."""
        previous = number - 1 if self._answered is None else self._answered
        if not previous < number <= self.sent:
            return
        self._answered = number
        gap = min(number - previous - 1, COUNTED_GAP_LIMIT)
        lost, total = self._window
        scale = 0.5 if total >= WINDOW else 1.0
        self._window = lost * scale + gap, total * scale + gap + 1
        if gap or self._score:
            self._episode = self._episode[0] + gap, self._episode[1] + gap + 1
        self._judge(has_gap=gap > 0)

    def _judge(self, *, has_gap: bool) -> None:
        if not has_gap:
            self._score = max(self._score - 1, 0)
        elif self.is_lossy:
            self._score = min(self._score + LOSSY_GAP_SCORE, self._recovery)
        else:
            self._score += GAP_SCORE
            if self._score >= LOSSY_SCORE:
                self.mark_lossy()
        if self._score == 0:
            self.is_lossy, self._episode = False, (0, 0)
            self._clean += 1
            if self._clean >= FORGIVEN_RESPONSES:
                self._recovery = 0
