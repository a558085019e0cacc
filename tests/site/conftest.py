"""Tests of the documentation site in a real browser, for `make test SUITE=docs`."""

from __future__ import annotations

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the option that enables these tests, which require Chromium and the built site."""
    parser.addoption("--site", action="store_true", help="run the documentation site tests")


def pytest_ignore_collect(config: pytest.Config) -> bool | None:
    """Only collect these tests when their suite is selected."""
    return not config.getoption("site", None) or None
