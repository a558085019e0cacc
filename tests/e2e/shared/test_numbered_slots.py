"""Numbered slots in the relay data plane keep their addresses and ignore their peers' traffic."""

from __future__ import annotations

import sys
from pathlib import Path

from tests.support.local_cluster import LocalCluster, eventually

WITHIN_S = 60.0
# Records its address, and streams data to the address in each file that its peers have written.
MEMBER = """
import os, pathlib, socket, sys, threading, time
directory, own = pathlib.Path(sys.argv[1]), os.environ["SKEP_TASK_ADDRESS"]
server = socket.create_server((own, 7531))
(directory / f"address-{os.environ['SKEP_TASK_SLOT']}-{sys.argv[2]}").write_text(own)
def stream():
    while True:
        try:
            peer = next(p for f in directory.glob("address-*") if (p := f.read_text()) != own)
            with socket.create_connection((peer, 7531)) as connection:
                (directory / f"connected-{own}").touch()
                while connection.send(b"x"):
                    time.sleep(0.05)
        except (OSError, StopIteration):
            time.sleep(0.05)
threading.Thread(target=stream, daemon=True).start()
while True:
    with server.accept()[0] as connection:
        while connection.recv(100):
            pass
"""
STACK = """
services:
  db:
    command: ["{python}", "{directory}/member.py", "{directory}", "{release}"]
    volumes: [{{type: volume, source: data, target: "{directory}/data"}}]
    x-drain-timeout: 1h
    deploy: {{replicas: 2, update_config: {{monitor: 0s}}}}
volumes:
  data: {{name: "numbered_data-{{{{.Task.Slot}}}}"}}
"""


def test_update_keeps_addresses_without_waiting_for_peers(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    def deploy(release: int) -> list[str]:
        stack = tmp_path / "stack.yaml"
        stack.write_text(STACK.format(python=sys.executable, directory=tmp_path, release=release))
        cluster.skep("stack", "deploy", "-c", str(stack), "numbered", within_s=WITHIN_S)
        files = [tmp_path / f"address-{slot}-{release}" for slot in (1, 2)]
        eventually(lambda: all(file.exists() and file.read_text() for file in files), WITHIN_S)
        return [file.read_text() for file in files]

    (tmp_path / "member.py").write_text(MEMBER)
    (tmp_path / "data").mkdir()
    try:
        before = deploy(1)
        eventually(lambda: len(list(tmp_path.glob("connected-*"))) == 2, WITHIN_S)
        assert deploy(2) == before
    finally:
        cluster.run("stack", "rm", "--volumes", "--force", "numbered")
