"""The site in a real browser, for `make test SUITE=docs`."""

from __future__ import annotations

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    """They need Chromium, and the site."""
    parser.addoption("--site", action="store_true", help="run the tests of the site")


def pytest_ignore_collect(config: pytest.Config) -> bool | None:
    """Only collect these tests when their suite is selected."""
    return not config.getoption("site", None) or None
