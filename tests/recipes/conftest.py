"""Fixtures for `make test SUITE=recipes`. Each test module defines a `RECIPE`."""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest

pytest.register_assert_rewrite("tests.recipes.deployment", "tests.recipes.scenarios")

from tests.recipes.deployment import Deployment, create_deployment  # noqa: E402
from tests.support import dockerd, netns  # noqa: E402


def pytest_exception_interact(node: pytest.Item, report: pytest.TestReport) -> None:
    """Add the state of the services to the report of a failed scenario."""
    if deployment := getattr(node, "funcargs", {}).get("deployment"):
        report.sections.append(("services", deployment.describe()))


@pytest.fixture(scope="module")
def deployment(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Deployment]:
    """The module's recipe, deployed on a dedicated cluster, with its client writing."""
    if reason := netns.unavailable_reason() or dockerd.unavailable_reason():
        (pytest.skip if os.geteuid() else pytest.fail)(reason)
    directory = tmp_path_factory.mktemp("machines")
    print(f"the logs of the machines, the tasks and the client are in {directory}")
    with create_deployment(request.module.RECIPE, directory) as deployment:
        yield deployment
