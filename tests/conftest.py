"""Settings shared by all tests."""

from __future__ import annotations

import faulthandler
import gc
import itertools
import os
import signal
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from tests.support.settings import IS_LONG

pytest_plugins = ("tests.support.host", "tests.support.parallel")

# With many more, the slowest property-based tests exceed their timeout.
LONG_EXAMPLES = 2_000
# For each number that pytest chooses, it lists all earlier directories.
_DIRECTORY_NUMBERS = itertools.count()

# Failed assertions in these packages' support modules show their values, as those in tests do.
pytest.register_assert_rewrite(
    "tests.backups", "tests.e2e", "tests.topologies", "tests.trace", "tests.traffic", "tests.unit"
)

# Limits on wall-clock time fail correct code on a busy machine.
UNTIMED = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
# Examples are deterministic so that results depend only on the change; the fuzz suite tries many
# new examples.
settings.register_profile("quick", UNTIMED, derandomize=True, database=None, max_examples=40)
settings.register_profile("long", UNTIMED, max_examples=LONG_EXAMPLES, print_blob=True)
settings.load_profile("long" if IS_LONG else "quick")
if not IS_LONG:
    # Hypothesis otherwise parses every loaded module for constants to draw, which takes seconds per
    # process and makes a test's examples depend on which other tests were collected.
    assert hasattr(providers, "is_local_module_file")
    providers.is_local_module_file = lambda path: False

# With the default threshold, the CLI's unit tests spend 14% of their CPU time collecting garbage.
gc.set_threshold(50_000)

# Tests compare file modes, and ordinary users on Debian 13 have the umask 002.
os.umask(0o022)


# Handle SIGTERM like Ctrl-C, so that the tests' clusters are cleaned up.
signal.signal(signal.SIGTERM, signal.default_int_handler)
# A shell's background job ignores SIGINT, which the processes that tests interrupt would inherit.
signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture
def tmp_path(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A temporary directory, without the test's name: socket paths are limited to 107 bytes."""
    return tmp_path_factory.mktemp(f"test{next(_DIRECTORY_NUMBERS)}", numbered=False)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Keep pytest from exiting after `faulthandler_timeout` if the test's own timeout is longer."""
    marker = item.get_closest_marker("timeout")
    if marker and marker.args[0] >= float(item.config.getini("faulthandler_timeout")):
        faulthandler.cancel_dump_traceback_later()
