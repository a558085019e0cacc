"""The web page in a real browser, for the ui suite: a cluster with the example, and its page."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.browser.webdriver import Browser, browser
from tests.support.commands import Commands
from tests.support.local_cluster import ROOT, LocalCluster, local_cluster


def pytest_addoption(parser: pytest.Parser) -> None:
    """They need Chromium."""
    parser.addoption("--browser", action="store_true", help="run the tests of the web page")


def pytest_ignore_collect(config: pytest.Config) -> bool | None:
    """Only collect these tests when their suite is selected."""
    return not config.getoption("browser", None) or None


@contextmanager
def page_of(user: Commands) -> Iterator[str]:
    """The address that logs in to the page of `skep ui`, which runs during the block."""
    command = [sys.executable, "-m", "skep.cli.main", "ui", "--no-browser", "--port", "0"]
    with subprocess.Popen(
        command, env=user.environ, cwd=ROOT, stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None
        try:
            yield process.stdout.readline().strip()
        finally:
            process.terminate()


@pytest.fixture(scope="session")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """Three managers, three workers, and the example stack."""
    with local_cluster(tmp_path_factory.mktemp("skep")) as cluster:
        yield cluster


@pytest.fixture(scope="session")
def address(shared: LocalCluster) -> Iterator[str]:
    """The address of its page, with the login."""
    with page_of(shared) as found:
        yield found


@pytest.fixture(scope="session")
def window() -> Iterator[Browser]:
    """The browser, for all tests."""
    with browser() as made:
        made.resize(1440, 900)
        yield made


@pytest.fixture
def page(window: Browser, address: str) -> Iterator[Browser]:
    """The browser with the overview. A test fails if the page reports an error."""
    window.resize(1440, 900)
    window.open("about:blank")
    window.open(address)
    window.sees("Services", "demo_web")
    window.errors()
    yield window
    assert window.errors() == []
