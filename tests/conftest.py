"""Settings shared by all tests."""

from __future__ import annotations

import faulthandler
import gc
import os
import signal
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from tests.groups import GROUPS, get_group, is_outside_group

TESTS = Path(__file__).parent
CPU_BOUND_TIMEOUT_S = 1100
# With many more, the slowest property-based tests exceed their timeout.
LONG_EXAMPLES = int(os.environ.get("EXAMPLES") or 2_000)

# Failed assertions in these packages' support modules show their values, as those in tests do.
pytest.register_assert_rewrite(
    "tests.backups", "tests.e2e", "tests.topologies", "tests.trace", "tests.traffic", "tests.unit"
)

# Limits on wall-clock time fail correct code on a busy machine.
UNTIMED = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
# Examples are deterministic so that results depend only on the change; the soak suite tries many
# new examples.
settings.register_profile("quick", UNTIMED, derandomize=True, database=None, max_examples=40)
settings.register_profile("long", UNTIMED, max_examples=LONG_EXAMPLES, print_blob=True)
settings.load_profile(os.environ.get("SKEP_FUZZ", "quick"))
if "SKEP_FUZZ" not in os.environ:
    # Hypothesis otherwise parses every loaded module for constants to draw, which takes seconds per
    # process and makes a test's examples depend on which other tests were collected.
    assert hasattr(providers, "is_local_module_file")
    providers.is_local_module_file = lambda path: False

# With the default threshold, the CLI's unit tests spend 14% of their CPU time collecting garbage.
gc.set_threshold(50_000)

# Handle SIGTERM like Ctrl-C, so that the tests' clusters are cleaned up.
signal.signal(signal.SIGTERM, signal.default_int_handler)
# A shell's background job ignores SIGINT, which the processes that tests interrupt would inherit.
signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the options of the docs suite, which passes both even if only one directory is run."""
    parser.addoption("--pages", action="store_true", help="run the commands in the documentation")
    parser.addoption("--site", action="store_true", help="run the documentation site tests")


def pytest_configure(config: pytest.Config) -> None:
    """Register a marker for each test group."""
    for group in GROUPS:
        config.addinivalue_line("markers", f"{group.name}: {group.description}")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Skip collecting other groups' files when a single group is selected."""
    name, path = config.option.markexpr, collection_path.relative_to(TESTS).as_posix()
    is_group = any(group.name == name for group in GROUPS)
    return (is_group and path.endswith(".py") and is_outside_group(name, path)) or None


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark each test with its group."""
    cpu_bound = {group.name for group in GROUPS if group.is_cpu_bound}
    for item in items:
        group = get_group(item, item.path.relative_to(TESTS).as_posix())
        item.add_marker(group)
        if group in cpu_bound:
            # These tests are CPU-bound and run at low priority, so they can take a long time.
            item.add_marker(pytest.mark.timeout(CPU_BOUND_TIMEOUT_S))


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Keep pytest from exiting after `faulthandler_timeout` if the test's own timeout is longer."""
    marker = item.get_closest_marker("timeout")
    if marker and marker.args[0] >= float(item.config.getini("faulthandler_timeout")):
        faulthandler.cancel_dump_traceback_later()
