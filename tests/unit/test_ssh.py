"""The command lines for ssh, and the directory of its sockets."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from skep.ssh import Destination, build_command, find_control_socket, format_address, parse_address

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


@pytest.mark.parametrize(
    ("destination", "control_address", "address"),
    [
        (Destination("prod"), "127.0.0.1:7410", "ssh://prod"),
        (SERVER, "10.0.0.1:7410", "ssh://root@203.0.113.10?control=10.0.0.1:7410"),
        (
            Destination("2001:db8::1", "ada@example.org", 2222, "/keys/a, b&c"),
            "[::1]:7410",
            "ssh://ada@example.org@[2001:db8::1]:2222?control=[::1]:7410&key=/keys/a%2C%20b%26c",
        ),
    ],
)
def test_address_format(destination: Destination, control_address: str, address: str) -> None:
    assert format_address(destination, control_address) == address
    assert parse_address(address) == (destination, control_address)


@pytest.mark.parametrize(
    "rest", ["", "-v", "a b", "a;b@c", "a:0", "a:65536", "a/b", "a?b=c", "a?control=b", "a?key=b"]
)
def test_invalid_address_is_rejected(rest: str) -> None:
    with pytest.raises(ValueError, match="invalid address"):
        parse_address(f"ssh://{rest}")
