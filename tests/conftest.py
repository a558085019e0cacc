"""Settings that all tests share."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest
from hypothesis import settings

from tests.groups import GROUPS, group_of, has_none_of

TESTS = Path(__file__).parent
PATIENT_S = 1100

# No deadlines: on a busy machine they fail what is right. The same examples each time, so that a
# change is judged by what it changed; the fuzz-long suite looks for new ones, and for many more.
settings.register_profile("quick", deadline=None, derandomize=True, database=None, max_examples=40)
settings.register_profile("long", deadline=None, max_examples=20_000, print_blob=True)
settings.load_profile(os.environ.get("SKEP_FUZZ", "quick"))

# A run that is told to end takes its clusters with it, as one that is interrupted.
signal.signal(signal.SIGTERM, signal.default_int_handler)


def pytest_configure(config: pytest.Config) -> None:
    """Each group of `make test` is a mark."""
    for group in GROUPS:
        config.addinivalue_line("markers", f"{group.name}: {group.what}")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Load no files of other groups when one group is run."""
    name, place = config.option.markexpr, collection_path.relative_to(TESTS).as_posix()
    is_group = any(group.name == name for group in GROUPS)
    return (is_group and place.endswith(".py") and has_none_of(name, place)) or None


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark each test with its group."""
    patient = {group.name for group in GROUPS if group.is_patient}
    for item in items:
        group = group_of(item, item.path.relative_to(TESTS).as_posix())
        item.add_marker(group)
        if group in patient:
            # They only compute, with what processor time others leave.
            item.add_marker(pytest.mark.timeout(PATIENT_S))
