"""The clusters of the network tests."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.course import Course
from tests.support.courseimages import make_images
from tests.support.netcluster import (
    SHARED_PLANES,
    IdleConnections,
    Net,
    net_cluster,
    unavailable_reason,
)


@pytest.fixture(scope="package", params=SHARED_PLANES)
def net_of_plane(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Net]:
    """One cluster per data plane, shared by all network tests."""
    plane = str(request.param)
    if reason := unavailable_reason(plane):
        pytest.skip(reason)
    with net_cluster(plane, tmp_path_factory.mktemp(plane)) as net:
        if net.docker is not None:
            make_images(net.docker)
        # Open the idle connections now, so that they age while other tests run.
        net.idle = IdleConnections(net)
        yield net
        net.idle.close()


@pytest.fixture
def net(net_of_plane: Net) -> Iterator[Net]:
    """The data plane's cluster. The test's services are removed afterward."""
    net_of_plane.wait_for_recovery()
    yield net_of_plane
    net_of_plane.clean_up()


@pytest.fixture
def course(net: Net) -> Iterator[Course]:
    """The container cluster. The services of a tutorial are removed afterward."""
    tutorial = Course(net)
    yield tutorial
    tutorial.clean_up()
