"""Tests for the Host and Origin checks."""

from __future__ import annotations

import pytest

from skep.ui.core.access import RequestInfo, rejection_reason

OURS = frozenset(("http://127.0.0.1:7417", "http://localhost:7417"))


@pytest.mark.parametrize(
    "asked",
    [
        RequestInfo(method="GET", host="127.0.0.1:7417"),
        RequestInfo(method="POST", host="127.0.0.1:7417", origin="http://127.0.0.1:7417"),
        RequestInfo(
            method="GET", host="localhost:7417", origin="http://localhost:7417", is_websocket=True
        ),
    ],
)
def test_same_origin_requests_are_allowed(asked: RequestInfo) -> None:
    assert rejection_reason(asked, OURS) == ""


@pytest.mark.parametrize(
    ("asked", "why"),
    [
        # DNS rebinding: another site's hostname resolves to this machine.
        (RequestInfo(method="GET", host="evil.example:7417"), "invalid Host header"),
        (RequestInfo(method="GET", host="127.0.0.1:8080"), "invalid Host header"),
        (
            RequestInfo(method="POST", host="127.0.0.1:7417", origin="https://evil.example"),
            "cross-origin",
        ),
        (RequestInfo(method="POST", host="127.0.0.1:7417", origin="null"), "cross-origin"),
        (
            RequestInfo(method="POST", host="127.0.0.1:7417", origin="http://127.0.0.1:1"),
            "cross-origin",
        ),
        (RequestInfo(method="POST", host="127.0.0.1:7417"), "missing Origin header"),
        (
            RequestInfo(method="GET", host="127.0.0.1:7417", is_websocket=True),
            "missing Origin header",
        ),
    ],
)
def test_foreign_requests_are_rejected(asked: RequestInfo, why: str) -> None:
    assert why in rejection_reason(asked, OURS)


@pytest.mark.parametrize(
    ("host", "origin", "is_ours"),
    [
        ("m1.example.org:7417", "https://m1.example.org:7417", True),
        ("m1.example.org:7417", "https://m1.example.org", False),
        ("m1.example.org:7417", "https://evil.example:7417", False),
        ("m1.example.org:7417", "null", False),
        ("m1.example.org:7417", "", False),
    ],
)
def test_origin_must_match_host_when_any_host_is_allowed(
    host: str, origin: str, *, is_ours: bool
) -> None:
    asked = RequestInfo(method="POST", host=host, origin=origin)
    assert (rejection_reason(asked, None) == "") is is_ours
