"""Fixtures for `make test SUITE=drill`."""

from __future__ import annotations

from pathlib import Path

import pytest

pytest.register_assert_rewrite("tests.drill.drill")

from tests.drill.drill import unavailable_reason  # noqa: E402


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory for the module's machines, in which their logs stay."""
    if reason := unavailable_reason():
        pytest.fail(reason)
    directory = tmp_path_factory.mktemp("machines")
    print(f"the machines' logs are in {directory}")
    return directory
