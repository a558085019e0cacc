"""Logs, exec, cp, port-forward and one-off runs for the members of a group, in a real cluster."""

from __future__ import annotations

import json
import re
from pathlib import Path

from tests.support.dockerd import BUSYBOX, dockerd
from tests.support.imageshop import WITHIN_S, cluster_on
from tests.support.local_cluster import eventually, get, start_command

ENDED = ("shutdown", "failed", "rejected")
OWNER = {
    "image": BUSYBOX,
    "command": ["sh", "-c", "echo tunnel >/dev/shm/name; echo vpn is up; exec sleep 1000"],
    "healthcheck": {"test": ["CMD", "test", "-e", "/dev/shm/name"], "interval": "1s"},
    "stop_signal": "SIGKILL",
    "ipc": "shareable",
}
# The server does not listen on loopback.
SERVE = "cp /dev/shm/name /tmp/index.html; echo app is up; httpd -f -h /tmp -p $$(hostname -i):8080"
DEPENDENT = {
    "image": BUSYBOX,
    "command": ["sh", "-c", SERVE],
    "healthcheck": {"x-probe": {"http": "8080"}, "interval": "1s"},
    **dict.fromkeys(("network_mode", "pid", "ipc"), "service:vpn"),
}


def test_commands_reach_a_dependent_that_is_added_later(tmp_path: Path) -> None:
    size = ("--managers", "1", "--workers", "1")
    with dockerd() as engine, cluster_on({"w1": engine}, tmp_path / "skep", *size) as cluster:

        def deploy(**services: object) -> None:
            path = tmp_path / "compose.yaml"
            path.write_text(json.dumps({"name": "shop", "services": services}))
            cluster.skep("deploy", "-c", str(path), within_s=WITHIN_S)

        def list_running(name: str) -> list[str]:
            running = engine.get("/containers/json")
            return [item["Id"] for item in running if f"/shop_{name}.1." in item["Names"][0]]

        deploy(vpn=OWNER)
        [owner] = list_running("vpn")
        deploy(vpn=OWNER, app=DEPENDENT)
        assert list_running("vpn") == [owner]
        logs = cluster.skep("logs", "service/shop_app")
        assert ("app is up" in logs, "vpn is up" in logs) == (True, False)
        assert "sleep 1000" in cluster.skep("exec", "shop_app.1", "cat", "/proc/1/cmdline").replace(
            "\0", " "
        )
        assert cluster.skep("run", "service/shop_app", "cat", "/dev/shm/name") == "tunnel\n"
        cluster.skep("cp", "shop_app.1:/tmp/index.html", str(tmp_path / "copy"))
        assert (tmp_path / "copy").read_text() == "tunnel\n"
        with start_command(cluster, "port-forward", "shop_app.1", ":8080") as forwarder:
            assert forwarder.stdout is not None
            port = re.search(rb"127\.0\.0\.1:([0-9]+)", forwarder.stdout.readline())
            assert port is not None
            assert get("127.0.0.1", int(port[1]))[1].strip() == "tunnel"
            forwarder.terminate()

        [dependent] = list_running("app")
        engine.call("POST", f"/containers/{owner}/kill")
        eventually(lambda: list_running("app") not in ([], [dependent]), WITHIN_S)
        tasks = cluster.rows("ps", "service/shop_app", "--all")
        assert sorted(task["state"] for task in tasks if task["state"] in ENDED) == ["shutdown"]
