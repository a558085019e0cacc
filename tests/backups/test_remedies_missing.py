"""Volumes disappear from healthy nodes, and the advice of each message is followed."""

from __future__ import annotations

import re
import shutil
import socket
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.backups.remedies import FILE, WITHIN_S, Stack, find_command, writer
from tests.support.local_cluster import LocalCluster, eventually
from tests.support.receivers import Receiver, http_receiver

SERVER = [sys.executable, "-m", "http.server", "-b", "{{.Task.Address}}", "-d", "/srv/data", "8000"]
LAST_ONLY = {"schedule": "0 0 29 2 *", "keep": {"last": 1}}


@pytest.fixture(scope="module")
def receiver(cluster: LocalCluster) -> Iterator[Receiver]:
    with http_receiver() as receiver:
        cluster.skep("notify", "add", f"http://{receiver.address}/")
        yield receiver


def wait_for_notification(receiver: Receiver, pattern: str) -> str:
    """Return the line of a notification in which a pattern matches."""

    def find() -> list[str]:
        text = "\n".join(message["message"] for message in receiver.messages)
        return [line for line in text.splitlines() if re.search(pattern, line)]

    return eventually(find, WITHIN_S, pattern)[0]


def sleeper(name: str, port: int) -> dict[str, Any]:
    autoscale = {"min": 0, "max": 1, "wake_timeout": "5m"}
    keys = {"command": SERVER, "ports": [f"{port}:8000"], "x_autoscale": autoscale}
    return writer(name, "w1", x_backup=LAST_ONLY, **keys)


def test_a_sleeping_service_waits_for_its_pruned_volume(
    cluster: LocalCluster, receiver: Receiver
) -> None:
    responses = {"mounted": b"newer\n", "existing": b"newer\n", "latest": b"saved\n", "empty": b""}
    ports = dict(zip(responses, range(18470, 18474), strict=True))
    stack = Stack(cluster, "nap")
    stack.deploy({name: sleeper(name, port) for name, port in ports.items()})
    directories = {name: stack.directory(name, "w1") for name in ports}
    for directory in directories.values():
        (directory / "file").write_text("saved\n")
    stack.skep("backup", "run", "nap")
    backups = cluster.rows("backup", "ls", "nap_empty")
    stack.skep("service", "scale", *(f"nap_{name}=0" for name in ports))
    for name, directory in directories.items():
        (directory / "file").write_text("newer\n")
        directory.rename(cluster.home / name)

    wait_for_notification(receiver, "mount it, and the data is used again automatically")
    advice = {name: stack.why(name, "is missing on node w1") for name in ports}
    clients = {}
    for name, port in ports.items():
        address = cluster.workers()[1]["address"]
        clients[name] = socket.create_connection((address, port), WITHIN_S)
        clients[name].sendall(b"GET /file HTTP/1.0\r\n\r\n")
    for name in ports:
        assert "is missing on node w1" in stack.why(name, "pending")
        assert not directories[name].exists()
    for _ in range(3):
        failure = stack.fail("backup", "run", "nap_empty")
    assert cluster.rows("backup", "ls", "nap_empty") == backups

    (cluster.home / "mounted").rename(directories["mounted"])
    directories["existing"].mkdir()
    shutil.copy(cluster.home / "existing/file", directories["existing"])
    for name, message in {**advice, "empty": failure}.items():
        if name != "mounted":
            stack.follow(message, "volume recover", f"--{name}", "-y")
    for name, client in clients.items():
        with client, client.makefile("rb") as response:
            head, _, body = response.read().partition(b"\r\n\r\n")
        assert (body if b" 200 " in head else head.split()[1]) == (responses[name] or b"404")

    for _ in range(2):
        stack.shell("empty", f"echo again >> {FILE}")
        stack.skep("backup", "run", "nap_empty")
    stack.skep("backup", "restore", "nap_empty", "--backup", backups[0]["id"], "-y")
    assert stack.read("empty") == "saved"


def test_a_removed_stack_is_deployed_again_or_discarded(
    cluster: LocalCluster, receiver: Receiver
) -> None:
    stack = Stack(cluster, "gone")
    services = {
        "db": writer("db", "w1"),
        "cache": writer("cache", "w1"),
        "web": writer("web", depends_on=["db"]),
    }
    stack.deploy(services)
    for name in services:
        stack.shell(name, f"echo {name} > {FILE}")
    stack.skep("backup", "run", "gone")
    stack.skep("stack", "rm", "gone")
    for name in ("db", "cache"):
        shutil.rmtree(stack.directory(name, "w1"))
    assert "recover gone_db" in wait_for_notification(receiver, "volume rm gone_db")
    stack.follow(wait_for_notification(receiver, "volume rm gone_cache"), "volume rm", "-f")

    # The deploy waits for the data, and must not block what brings it back.
    stack.skep(*stack.deploy_command, "--detach")
    message = stack.why("db", "is missing on node w1")
    stack.skep("restart", "-p", "gone", "cache", "--detach")
    stack.follow(message, "volume recover", "--latest", "-y")
    stack.skep("service", "wait", "-p", "gone")
    assert [stack.read(name) for name in services] == ["db", "", "web"]

    stack.skep("stop", "-p", "gone")
    shutil.rmtree(stack.directory("db", "w1"))
    message = stack.why("db", "is missing on node w1")
    stack.declare({**services, "db": writer("db", "w1", environment={"RELEASE": "2"})})
    stack.skep(*stack.deploy_command, "--detach")
    stack.why("db", "pending")
    stack.skep("stop", "-p", "gone")
    stack.skep("backup", "restore", "gone_db", "-y")
    stack.skep(*stack.deploy_command)
    assert stack.shell("db", f"echo $RELEASE; cat {FILE}").split() == ["2", "db"]


def test_an_old_copy_is_used_or_deleted(cluster: LocalCluster) -> None:
    stack, names = Stack(cluster, "old"), ("used", "deleted", "outdated")
    stack.deploy({name: writer(name, "w1") for name in names})
    stack.deploy({name: writer(name) for name in names})
    for name in names:
        stack.shell(name, f"echo old > {FILE}")
        stack.skep("volume", "move", f"old_{name}", "w2")
    stack.skep("stop", "-p", "old")
    for name in names:
        shutil.rmtree(stack.directory(name, "w2"))
    stack.skep("start", "-p", "old", "--detach")
    commands = {name: find_command(stack.why(name, "is missing"), "recover") for name in names}

    [flags] = re.findall("run this command with (.*)", stack.fail(*commands["used"]))
    stack.skep(*commands["used"], *flags.split())
    assert (stack.node("used"), stack.read("used")) == ("w1", "old")

    stack.skep("volume", "recover", "old_deleted", "--empty", "--node", "w1", "-y")
    assert cluster.sdk.volumes.get("old_deleted").volume.ledger.retained
    assert (stack.node("deleted"), stack.read("deleted")) == ("w1", "")

    stack.skep("service", "update", "-d", "--constraint-add=node.hostname==w1", "old_outdated")
    stack.skep("volume", "recover", "old_outdated", "--empty", "-yd")
    message = stack.why("outdated", "has an outdated copy")
    assert (stack.directory("outdated", "w1") / "file").exists()
    stack.follow(message, "volume rm", "-f")
    assert (stack.node("outdated"), stack.read("outdated")) == ("w1", "")


def test_the_directory_of_a_running_task_is_taken_away(cluster: LocalCluster) -> None:
    stack, user = Stack(cluster, "live"), str(cluster.home / "anna.skep")
    stack.deploy({"db": writer("db", "w1", user="nobody", x_backup={"stop": True})})
    stack.skep("user", "create", "anna", "--role=deployer", "--stack=live", "--file", user)
    stack.skep("context", "import", user)
    stack.skep("context", "use", "default")
    stack.shell("db", f"echo saved > {FILE}")
    stack.skep("backup", "run", "live")
    [task] = cluster.running("live_db")
    stack.directory("db", "w1").rename(cluster.home / "away")
    (cluster.home / "away/file").write_text("newer\n")

    steps = stack.fail(*find_command(stack.why("db", "mounted over"), "volume recover"))
    assert "mounted over" in stack.fail("backup", "run", "live")
    assert "only admins" in stack.fail(*find_command(steps, "--stop"), "--context=anna")
    assert [row["id"] for row in cluster.running("live_db")] == [task["id"]]

    [root] = re.findall(r"/proc/PID/\w+", steps)
    assert Path(root.replace("PID", str(task["pid"])) + FILE).read_text() == "newer\n"
    stack.follow(stack.follow(steps, "--stop"), "volume recover", "--latest", "-y")
    assert stack.read("db") == "saved"
    assert (cluster.home / "away/file").read_text() == "newer\n"
