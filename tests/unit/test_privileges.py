"""Tests for dropping privileges, in real processes."""

from __future__ import annotations

import subprocess
import sys

import pytest

from skep.domain.system_users import DNS_UID
from skep.runtime.privileges import limit_capabilities
from tests.support.privileges import Privileges, parse_privileges

pytestmark = pytest.mark.host("root")
SCRIPT = f"""
from skep.runtime.privileges import drop_privileges
drop_privileges({DNS_UID})
print(open("/proc/self/status").read())
"""


def run(*command: str) -> tuple[Privileges, str]:
    result = subprocess.run(command, capture_output=True, text=True, check=True)
    return parse_privileges(result.stdout), result.stderr


def test_root_becomes_the_user_without_any_capability() -> None:
    privileges, errors = run("setpriv", "--groups=7", sys.executable, "-c", SCRIPT)
    assert (privileges, errors) == (Privileges.confined(DNS_UID), "")


def test_root_that_cannot_switch_users_loses_its_capabilities_and_warns() -> None:
    privileges, errors = run("setpriv", "--bounding-set=-setgid", sys.executable, "-c", SCRIPT)
    assert (privileges.capabilities, privileges.bounding) == (frozenset(), frozenset())
    assert f"cannot switch to uid {DNS_UID}" in errors


def test_descriptors_are_received_without_access_to_the_standard_library() -> None:
    script = (
        f"import socket, sys\n{SCRIPT}sys.path.clear()\n"
        "ours, theirs = socket.socketpair(); theirs.send(b'.'); socket.recv_fds(ours, 1, 1)"
    )
    assert run(sys.executable, "-c", script)[1] == ""


@pytest.mark.parametrize("uid", [0, DNS_UID])
def test_command_gets_exactly_the_listed_capabilities(uid: int) -> None:
    user = (f"--reuid={uid}", f"--regid={uid}", "--clear-groups")
    options = limit_capabilities(("net_bind_service",))
    privileges, _ = run("setpriv", *user, *options, "cat", "/proc/self/status")
    assert privileges == Privileges.confined(uid, "NET_BIND_SERVICE")
