"""Tests for matching log lines."""

from __future__ import annotations

from random import Random

import pytest
import re2

from skep.domain.log_patterns import LineMatcher
from skep.errors import Rejected

SYNTAX = r"""
    a b é ^ $ \A \z \b \B . .* \s \s* \S \W \D \n \n? \x0a \012 [^a] [^a]* [\s\S] [[:space:]] \C
    \PN \p{Any} (?s) (?i) (?m) (?-m) (?i-sm:^) (?U) | a* (a|$) (?P<x>b) [^\n] \r \Qa
"""
PIECES = (b"a", b"b", b"A", b" ", b"\r", b"\xff", b"\xc3", "é".encode(), b"\x00")


@pytest.mark.slow
def test_searching_a_block_equals_matching_each_line() -> None:
    rng = Random(1)
    for _ in range(600):
        pattern = "".join(rng.choices(SYNTAX.split(), k=rng.randint(0, 4)))
        lines = [b"".join(rng.choices(PIECES, k=rng.randint(0, 3))) for _ in range(12)]
        text = b"".join(line + b"\n" for line in lines)
        matcher, plain = LineMatcher(pattern), re2.compile(pattern.encode())
        expected = [line for line in lines[1:-1] if plain.search(line)]
        spans = matcher.find_lines(text, len(lines[0]) + 1, len(text) - len(lines[-1]) - 1)
        assert [text[start:end] for start, end in spans] == expected, pattern
        assert list(filter(matcher.is_match, lines[1:-1])) == expected, pattern


@pytest.mark.parametrize(
    ("pattern", "message"),
    [
        ("(error", r"missing \): \(error; use RE2 syntax"),
        ("*a", "no argument for repetition operator"),
        (r"(a)\1", "invalid escape sequence"),
        ("a" * 1001, "1001 characters; use at most 1000"),
        (r"\pL{200}", "too complex"),
        (".{900}", "too complex"),
        ("\udcff", "not valid UTF-8"),
    ],
    ids=range(7),
)
def test_invalid_patterns(pattern: str, message: str, capfd: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(Rejected, match=f"invalid log pattern: .*{message}"):
        LineMatcher(pattern)
    assert capfd.readouterr().err == ""
