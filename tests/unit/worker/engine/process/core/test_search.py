"""Tests for parsing search domains the way the C library does."""

from __future__ import annotations

import pytest

from skep.worker.engine.process.adapters.files import search_line


@pytest.mark.parametrize(
    ("resolv_conf", "line"),
    [
        ("", ""),
        ("nameserver 10.0.0.1\n# search no.example\n", ""),
        ("search corp.example example\nnameserver 10.0.0.1", "search corp.example example\n"),
        ("search a.example\ndomain b.example", "domain b.example\n"),
    ],
)
def test_last_search_or_domain_line_wins(resolv_conf: str, line: str) -> None:
    assert search_line(resolv_conf) == line
