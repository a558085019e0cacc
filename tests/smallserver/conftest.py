"""Configuration of `make test SUITE=package/small-server`."""

from __future__ import annotations

import os


def pytest_ignore_collect() -> bool | None:
    """Leave these tests out of `make test`, because they take too long."""
    return None if os.environ.get("SKEP_TEST_SMALL_SERVER") else True
