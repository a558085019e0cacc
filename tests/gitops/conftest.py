"""Fixtures for `make test SUITE=rollouts/gitops`."""

from __future__ import annotations

import os


def pytest_ignore_collect() -> bool | None:
    """Leave these tests out of `make test`, because they download programs and take too long."""
    return None if os.environ.get("SKEP_TEST_GITOPS") else True
