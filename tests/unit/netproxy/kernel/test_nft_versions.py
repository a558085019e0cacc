"""Tests for published ports and virtual IPs with newer versions of libnftables.

Selected tests from this directory run again with the packages of another Debian suite, to check
that connections reach every task, including after a change and a restart. All other tests use the
machine's own version, which is 1.0.6 on Debian 12.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.netns import needs_namespaces
from tests.support.suite import Unavailable, suite_root, versions, with_suite

pytestmark = needs_namespaces()

PACKAGES = ("libnftables1", "nftables")
TESTS = {
    "test_ingress.py": (
        "test_every_node_routes_to_every_task_and_preserves_client_address",
        "test_port_is_served_again_once_it_has_a_task",
        "test_restart_changes_nothing_in_the_kernel",
        "test_change_touches_only_what_differs",
    ),
    "test_nft_vips.py": (
        "test_vip_round_robins_over_all_tasks_including_the_client",
        "test_udp_flow_moves_when_its_task_is_removed",
        "test_restart_changes_nothing_in_the_kernel",
    ),
}


@pytest.mark.parametrize("suite", ["trixie", "sid"])
def test_ports_and_vips_work_with_newer_libnftables(suite: str) -> None:
    try:
        root = suite_root(suite, PACKAGES)
    except Unavailable as error:
        pytest.skip(str(error))
    here = Path(__file__).parent
    tests = [f"{here / file}::{name}" for file, names in TESTS.items() for name in names]
    command = (sys.executable, "-m", "pytest", "-p", "no:cacheprovider", *tests)
    result = subprocess.run(with_suite(root, *command), capture_output=True, text=True, check=False)
    # The inner tests are skipped if the library is unsupported, so treat a skip as a failure.
    is_passed = result.returncode == 0 and "skipped" not in result.stdout
    assert is_passed, (
        f"libnftables {versions(root)['libnftables1']}: {result.stdout}{result.stderr}"
    )
