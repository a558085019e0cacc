"""Host expressions match as regular expressions do, with a bounded amount of work."""

from __future__ import annotations

import re

import pytest

from skep.domain.spec.patterns import from_template, search

HOSTS = ("a.org", "www.a.org", "x.y.a.org", "ab-12.a.org", "aa.org", "a.org.net", "b.net", "a-org")


@pytest.mark.parametrize(
    "expression",
    [
        *(r"^.+\.a\.org$", r"^(www\.)?a\.org$", r"a.org", r"(?i)^A\.ORG$", r"^[^.]+\.a\.org$"),
        *(r"^(?:[a-z]+\.)*?a\.org$", r"^\w{2}-\d{1,}\.", r"^a{1,2}\.(org|net)$|^b", r"^(a*)*\."),
        r"^(?P<name>[a-z0-9-]{3,5})[.]a",
    ],
)
def test_agrees_with_python(expression: str) -> None:
    expected = [re.search(expression, host) is not None for host in HOSTS]
    assert [search(expression, host) for host in HOSTS] == expected


def test_go_and_traefik_2_syntax() -> None:
    for expression in (
        r"\A[[:alpha:]]+\.a\.org\z",
        r"^\pL{3}\.a",
        from_template("{name}.a.org"),
        from_template("{name:[a-z]{3}}.a.org"),
    ):
        assert (search(expression, "www.a.org"), search(expression, "www.b.org")) == (True, False)


def test_work_is_bounded() -> None:
    assert search("^(a+)+$", "a" * 250 + "b") is False
    assert search("((a?){999}){999}", "a") is None
    assert search("(" * 100, "a") is None
    assert search("(a", "a") is False
