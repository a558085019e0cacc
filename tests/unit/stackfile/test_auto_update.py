"""Tests for `x-auto-update` in stack files."""

from __future__ import annotations

import pytest

from skep.domain.base import SECOND_NS
from skep.domain.spec.auto_update import AutoUpdateSpec
from tests.unit.stackfile.builds import load_error
from tests.unit.stackfile.files import container, load, load_errors

DAILY = "x-auto-update: {schedule: '@daily'}"


def test_all_keys() -> None:
    line = (
        "x-auto-update: {schedule: 0 4 * * *, timezone: Europe/Berlin, missed_fires: 1m, "
        "stable_for: 0s, accept_risk: true}"
    )
    assert load(container(line)).only.auto_update == AutoUpdateSpec(
        schedule="0 4 * * *",
        timezone="Europe/Berlin",
        deadline_ns=60 * SECOND_NS,
        stable_for_ns=0,
        accept_risk=True,
    )
    assert load(container("x-auto-update: false")).only.auto_update is None


@pytest.mark.parametrize(
    ("definition", "message"),
    [
        ("image: a, x-auto-update: true", "must be false, or a map"),
        ("image: a, x-auto-update: {}", "requires 'schedule'"),
        ("image: a, x-auto-update: {schedule: ''}", "requires 'schedule'"),
        ("image: a, x-auto-update: {schedule: 0 0 30 2 *}", "would never run"),
        ("image: a, x-autoupdate: {}", "did you mean 'x-auto-update'?"),
        (f"image: 'a:1@sha256:{'0' * 64}', {DAILY}", "pinned to a digest"),
        (f"image: a, pull_policy: never, {DAILY}", "pull_policy is 'never'"),
        (f"command: a, x-engine: process, {DAILY}", "runs as a process"),
    ],
)
def test_key_that_cannot_work_is_rejected(definition: str, message: str) -> None:
    [error] = load_errors(f"x-engine: docker\nservices:\n  web: {{{definition}}}\n")
    assert message in error
    assert "x-auto" in error or "schedule" in error


def test_built_image_is_rejected() -> None:
    error = load_error(f"services:\n  web: {{build: ., {DAILY}}}\n")
    assert "x-auto-update: has no tag to follow, because the image is built" in error
