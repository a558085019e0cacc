"""Fixtures for a local cluster with the example stack, its web UI, and a browser."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import pytest

from tests.browser.webdriver import Browser, browser
from tests.support.commands import Commands
from tests.support.local_cluster import ROOT, LocalCluster, local_cluster
from tests.support.restoring import restoring


@contextmanager
def running_ui(user: Commands) -> Iterator[str]:
    """Run `skep ui` and yield its login URL."""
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
    """A cluster with three managers, three workers and the example stack."""
    with local_cluster(tmp_path_factory.mktemp("skep")) as cluster:
        yield cluster


@pytest.fixture(scope="session")
def address(shared: LocalCluster) -> Iterator[str]:
    """The login URL of the shared cluster's web UI."""
    with running_ui(shared) as url:
        yield url


@pytest.fixture(scope="session")
def window() -> Iterator[Browser]:
    """The browser shared by all tests."""
    with browser() as instance:
        instance.resize(1440, 900)
        yield instance


@pytest.fixture(autouse=True)
def reset_shared_fixtures(request: pytest.FixtureRequest) -> Iterator[None]:
    """Undo a test's changes to the shared cluster and browser, whether or not it passes."""
    with ExitStack() as stack:
        if "shared" in request.fixturenames:
            stack.enter_context(restoring(request.getfixturevalue("shared")))
        if "window" in request.fixturenames:
            window = request.getfixturevalue("window")
            stack.callback(window.block)
            stack.callback(window.open, "about:blank")
        yield


@pytest.fixture
def page(window: Browser, address: str) -> Iterator[Browser]:
    """The browser, opened on the overview. The test fails if the page logs an error."""
    window.resize(1440, 900)
    window.open(address)
    window.sees("Services", "demo_web")
    window.errors()
    yield window
    assert window.errors() == []
