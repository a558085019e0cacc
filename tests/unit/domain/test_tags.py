"""Tests for the comparison of image tags."""

from __future__ import annotations

import pytest

from skep.domain.tags import find_newer, parse_same_form, parse_version

POSTGRES = "16 17 18 19beta3 17.9 17.11 18.1 17.9-alpine 17.10-alpine 17.11-trixie latest alpine"


@pytest.mark.parametrize(
    ("tag", "tags", "expected"),
    [
        ("17", POSTGRES, ("", "18")),
        ("18", POSTGRES, ("", "")),
        ("17.9", POSTGRES, ("17.11", "18.1")),
        ("17.9-alpine", POSTGRES, ("17.10-alpine", "")),
        ("v1.2.3", "1.2.4 v1.3 v1.10.0 v1.9.9 v1.11.0-rc1 v1.11.0.1", ("v1.10.0", "")),
        ("pg16", "pg17 17 v18", ("", "pg17")),
        ("5.1.2", "4.6.7 5.1.4 14.3.9 20.04.1", ("5.1.4", "")),
        ("18.1.0", "19.0.0 20.04.1", ("", "19.0.0")),
        ("3", "4 20240101", ("", "4")),
        ("11-jre", "8-jre 17-jre 21-jre 25-jre", ("", "25-jre")),
        ("22.10", "22.04 24.04", ("", "24.04")),
        ("2024.10.1", "2024.9.9 2024.12.0 2026.1.0", ("2024.12.0", "2026.1.0")),
        ("20240101", "3 20251231 202601010", ("", "20251231")),
        ("1.04", "1.4", ("", "")),
    ],
)
def test_only_tags_of_the_same_form_are_newer(
    tag: str, tags: str, expected: tuple[str, str]
) -> None:
    current = parse_version(tag)
    assert current is not None
    for order in (tags.split(), tags.split()[::-1]):
        assert find_newer(current, parse_same_form(current, order)) == expected


@pytest.mark.parametrize("tag", ["latest", "", "1234567", "1" * 20, "1.2\n", "1-<b>"])
def test_other_text_is_not_a_version(tag: str) -> None:
    assert parse_version(tag) is None
