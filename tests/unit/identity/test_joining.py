"""Tests for join tokens and the timing of certificate renewal."""

from __future__ import annotations

import pytest

from skep.domain.base import SECOND_NS
from skep.domain.messages.joining import JoinToken, parse_token
from skep.errors import Rejected
from skep.identity.adapters.renewal import MAX_RENEWAL_FRACTION, MIN_RENEWAL_FRACTION, is_due
from skep.identity.certificates import BACKDATING_S, DAY_S


def test_token_round_trips_through_text() -> None:
    token = JoinToken(root=bytes(range(32)), secret=bytes(range(32, 64)))
    assert len(token.text) == len("SKEP-1-") + 86
    assert parse_token(f" {token.text}\n") == token
    assert "secret=..." in repr(token)


@pytest.mark.parametrize(
    "text", ["", "SKEP-1-", "SWMTKN-1-abc-def", "SKEP-1-" + "a" * 85, "ä" * 93]
)
def test_invalid_token_is_rejected(text: str) -> None:
    with pytest.raises(Rejected, match="skep join-token worker"):
        parse_token(text)


def test_certificate_is_renewed_between_50_and_80_percent_of_lifetime() -> None:
    issued_at_ns = BACKDATING_S * SECOND_NS
    expires_at_ns = issued_at_ns + 90 * DAY_S * SECOND_NS
    for fraction, day, expected in (
        (MIN_RENEWAL_FRACTION, 44, False),
        (MIN_RENEWAL_FRACTION, 46, True),
        (MAX_RENEWAL_FRACTION, 71, False),
        (MAX_RENEWAL_FRACTION, 73, True),
    ):
        assert (
            is_due(0, expires_at_ns, fraction, issued_at_ns + day * DAY_S * SECOND_NS) is expected
        )
