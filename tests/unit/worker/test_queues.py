"""Tests of fetching and parsing a queue length."""

from __future__ import annotations

import socket
import subprocess
import sys
from pathlib import Path

import pytest

from skep.domain.system_users import FETCH_UID
from skep.errors import Rejected
from skep.worker.adapters import fetch
from skep.worker.core.queues import parse_length


def test_valid_lengths() -> None:
    assert [parse_length(text, "") for text in (b"0", b" 12\r\n", b"0.2", b"1e3")] == [
        0,
        12,
        1,
        1000,
    ]
    assert parse_length(b'{"queues": [{"messages": 7}]}', "queues.0.messages") == 7
    assert parse_length(b'{"value": "7"}', "value") == 7


@pytest.mark.parametrize(
    "output", [b"", b"-1", b"nan", b"1e99", b"1\n2", b"NOAUTH", b"\xff", b"{}"]
)
def test_other_output_is_not_an_empty_queue(output: bytes) -> None:
    with pytest.raises(Rejected, match="expected a non-negative number"):
        parse_length(output, "")


@pytest.mark.parametrize("output", [b"", b"{}", b"[]", b"3", b'{"n": null}', b'{"n": false}'])
def test_missing_field_is_not_an_empty_queue(output: bytes) -> None:
    with pytest.raises(Rejected):
        parse_length(output, "n")


@pytest.mark.host("root")
def test_url_is_never_fetched_as_root() -> None:
    command = (sys.executable, "-I", "-S", fetch.__file__, str(FETCH_UID))
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        subprocess.Popen(command, stdin=subprocess.PIPE, text=True) as process,
    ):
        server.settimeout(30)
        print(f"http://127.0.0.1:{server.getsockname()[1]}", file=process.stdin, flush=True)
        with server.accept()[0]:
            status = Path(f"/proc/{process.pid}/status").read_text()
    assert "Uid:" + f"\t{FETCH_UID}" * 4 in status


@pytest.mark.slow
@pytest.mark.parametrize(("scheme", "first_byte"), [("http", b"G"), ("https", b"\x16")])
def test_localhost_is_the_address_of_the_task(scheme: str, first_byte: bytes) -> None:
    command = (sys.executable, "-I", "-S", fetch.__file__, str(FETCH_UID))
    env = {"SKEP_TASK_ADDRESS": "127.0.0.2"}
    with (
        socket.create_server(("127.0.0.2", 0)) as server,
        subprocess.Popen(command, stdin=subprocess.PIPE, text=True, env=env) as process,
    ):
        server.settimeout(30)
        print(f"{scheme}://localhost:{server.getsockname()[1]}", file=process.stdin, flush=True)
        with server.accept()[0] as connection:
            assert connection.recv(1) == first_byte
