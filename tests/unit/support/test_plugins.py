"""The project's pytest plugins, in real pytest runs."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.suites import ROOT

pytestmark = pytest.mark.slow

CONFTEST = """
from pathlib import Path
from xdist.workermanage import NodeManager
from tests.support import host
host.UNIT = Path(__file__).parent
NodeManager.EXIT_TIMEOUT = 0.01
"""
SKIPS = """
import pytest
def test_unmarked(): pytest.skip()
@pytest.mark.host("sh")
def test_installed(): pass
@pytest.mark.host("sh", "no-such-tool")
def test_missing(): assert False
@pytest.mark.skipif(False, reason="")
def test_conditional(): pass
"""
INTERRUPTED = """
import socket, pytest
@pytest.fixture
def connection():
    with socket.create_connection({address}) as connection:
        yield connection
        connection.sendall(b"torn down\\n")
def test_waits(connection):
    connection.sendall(b"started\\n")
    connection.recv(1)
"""
TIMEOUT_S = 120.0


def start_pytest(directory: Path, tests: str, *arguments: str) -> subprocess.Popen[str]:
    (directory / "conftest.py").write_text(CONFTEST)
    (directory / "test_cases.py").write_text(tests)
    plugins = ("-pxdist.plugin", "-ptests.support.host", "-ptests.support.parallel")
    return subprocess.Popen(
        (sys.executable, "-m", "pytest", "--disable-plugin-autoload", *plugins, *arguments),
        cwd=directory,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        stdout=subprocess.PIPE,
        text=True,
    )


@pytest.mark.parametrize(
    ("markers", "summary"),
    [("host", "2 passed, 1 skipped, 1 deselected"), ("not host", "1 failed, 3 deselected")],
)
def test_only_host_tests_may_be_skipped(markers: str, summary: str, tmp_path: Path) -> None:
    with start_pytest(tmp_path, SKIPS, "-m", markers) as process:
        assert summary in process.communicate()[0]


def test_module_may_not_skip_itself(tmp_path: Path) -> None:
    with start_pytest(tmp_path, "import pytest\npytest.importorskip('no_such_module')") as process:
        assert "only unit tests with the host marker" in process.communicate()[0]
    assert process.returncode == pytest.ExitCode.INTERRUPTED


def test_temporary_paths_contain_no_node_name(tmp_path: Path) -> None:
    tests = "def test_path(tmp_path): assert 'w0' not in tmp_path.parent.name"
    with start_pytest(tmp_path, tests, "--numprocesses=1") as process:
        assert "1 passed" in process.communicate()[0]


def test_interrupted_worker_tears_down_its_fixtures(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(TIMEOUT_S)
        tests = INTERRUPTED.format(address=server.getsockname())
        with (
            start_pytest(tmp_path, tests, "--numprocesses=1") as process,
            server.accept()[0] as connection,
            connection.makefile() as lines,
        ):
            assert lines.readline() == "started\n"
            process.send_signal(signal.SIGINT)
            assert lines.readline() == "torn down\n"
            process.communicate()
