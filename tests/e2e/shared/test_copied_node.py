"""A second netproxy with the same node ID, as on a cloned machine."""

from __future__ import annotations

import contextlib
import shutil
import subprocess
from pathlib import Path

from tests.support.local_cluster import LocalCluster, eventually, get, kill_pid

# A duplicate is rejected within ten seconds. The rest allows for a busy machine.
REFUSED_S = 60.0


def test_duplicate_netproxy_is_rejected_and_original_keeps_running(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    pid = cluster.pid_of("w1.netproxy")
    command = Path(f"/proc/{pid}/cmdline").read_text().rstrip("\0").split("\0")
    (node,) = (node for node in cluster.workers() if node["name"] == "w1")
    address = str(node["address"])
    directory = Path(command[command.index("--state-dir") + 1]).parent
    # A clone has no sockets or locks.
    shutil.copytree(
        directory / "netproxy",
        tmp_path / "netproxy",
        ignore=shutil.ignore_patterns("*.sock", ".lock"),
    )
    shutil.copytree(directory / "identity", tmp_path / "identity")
    elsewhere = address.rpartition(".")[0] + ".15"
    copied = [
        word.replace(str(directory), str(tmp_path)).replace(address, elsewhere) for word in command
    ]
    log = tmp_path / "log"
    with log.open("w") as output, subprocess.Popen(copied, stderr=output) as copy:
        try:
            message = f"another netproxy is already running with the ID of node {node['id']}"
            eventually(lambda: message in log.read_text(), REFUSED_S, "the duplicate is rejected")
            assert cluster.pid_of("w1.netproxy") == pid
            assert get(address)[0] == 200
            # The original netproxy still receives changes.
            cluster.skep("service", "scale", "web=2")
            cluster.skep("service", "scale", "web=3")
            cluster.skep("network", "doctor")
        finally:
            copy.terminate()
            copy.wait()
            # The DNS process outlives its netproxy.
            for process in Path("/proc").glob("[0-9]*"):
                with contextlib.suppress(OSError):
                    if str(tmp_path).encode() in (process / "cmdline").read_bytes():
                        kill_pid(int(process.name))
