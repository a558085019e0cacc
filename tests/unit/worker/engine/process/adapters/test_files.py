"""Tests for task files, including concurrent reads from several threads."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from skep.worker.engine.process.adapters import files
from tests.unit.worker.engine.process.records import RECORD

# The agent reads records like this for running tasks at startup.
READERS = """
import sys, threading
from pathlib import Path
from skep.worker.engine.process.adapters.files import read_record
from skep.worker.engine.docker.core.records import decode_record

sys.setswitchinterval(1e-6)
together = threading.Barrier(8)

def read(number):
    together.wait()
    if number % 2:
        assert read_record(Path(sys.argv[1])) is not None
    else:
        assert decode_record("{}") is None

threads = [threading.Thread(target=read, args=(number,)) for number in range(8)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
"""


@pytest.mark.slow
def test_concurrent_first_reads_of_records_do_not_crash(tmp_path: Path) -> None:
    files.write_task(tmp_path, RECORD)
    for _ in range(5):
        result = subprocess.run(
            (sys.executable, "-c", READERS, str(tmp_path)),
            capture_output=True,
            text=True,
            timeout=60.0,
            check=False,
        )
        assert (result.returncode, result.stderr) == (0, "")


def test_a_task_has_the_search_domains_of_its_node(tmp_path: Path) -> None:
    (tmp_path / "resolv.conf").write_text("search corp.example\nnameserver 10.0.0.1\n")
    files.write_dns_files(tmp_path / "t1", "nameserver 127.0.0.11\n", "", etc=tmp_path)
    written = (tmp_path / "t1/resolv.conf").read_text()
    assert written == "nameserver 127.0.0.11\nsearch corp.example\n"
