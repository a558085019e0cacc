"""The command lines for ssh, and the directory of its sockets."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from skep.ssh import Destination, build_command, find_control_socket

SERVER = Destination("203.0.113.10", "root")


@pytest.fixture(autouse=True)
def sockets(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    return tmp_path / f"skep-{os.geteuid()}"


def test_each_login_has_a_separate_connection(sockets: Path) -> None:
    logins = (SERVER, SERVER._replace(user="ada"), SERVER._replace(port=2222))
    paths = {Path(find_control_socket(login)) for login in logins}
    assert [path.parent for path in paths] == [sockets] * 3


def test_connections_are_not_shared_in_a_directory_that_others_can_enter(sockets: Path) -> None:
    assert "-S" in build_command(SERVER)
    sockets.chmod(0o755)
    assert "-S" not in build_command(SERVER)
