"""A version that crashes long after its rollout has completed is rolled back."""

from __future__ import annotations

from tests.compose.cluster import Cluster
from tests.support.dockerd import BUSYBOX
from tests.support.local_cluster import eventually

STACK = """
services:
  web:
    image: {image}
    command: sh -c 'echo {version} > /tmp/index.html; {server}'
    ports: ["18410:80"]
    stop_signal: SIGKILL
    healthcheck: {{test: "wget -qO- http://127.0.0.1/", interval: 1s}}
    deploy: {{replicas: 2, restart_policy: {{delay: 1s}}}}
"""
GOOD = "exec httpd -f -p 80 -h /tmp"
BAD = "httpd -p 80 -h /tmp; sleep 20; exit 3"


def test_late_crashes_roll_the_release_back(cluster: Cluster) -> None:
    project = cluster.project("watched", {"compose.yaml": ""})
    identity = ("-c", "user.name=Anna", "-c", "user.email=anna@example.com")
    git = ("git", "-C", project.directory, *identity)
    cluster.client.execute(*git, "init")
    for version, server in (("one", GOOD), ("two", GOOD), ("three", BAD)):
        text = STACK.format(image=BUSYBOX, version=version, server=server)
        project.write({"compose.yaml": text})
        cluster.client.execute(*git, "add", ".")
        cluster.client.execute(*git, "commit", "-m", version)
        output = project.skep("deploy", "-p", "watched", "-m", f"Release {version}")
        assert ("is watched for crash loops" in output) == (version != "one")

    def served() -> bytes:
        url = f"http://{cluster.nodes[0].address}:18410/"
        return cluster.client.run("busybox", "wget", "-qO-", url).stdout.strip()

    def is_blamed() -> bool:
        [diagnosis] = project.rows("why", "-p", "watched")
        return any("Release three" in finding["message"] for finding in diagnosis["findings"])

    eventually(is_blamed, within_s=90)
    print(project.skep("why", "-p", "watched"))
    eventually(lambda: len(project.rows("history", "-p", "watched")) == 4, within_s=120)
    project.skep("service", "wait", "-p", "watched", codes=(6,))
    assert served() == b"two"
    current, crashed, *_ = project.rows("history", "-p", "watched")
    assert (crashed["outcome"], crashed["message"]) == ("rolled back", "Release three")
    assert "crash loop" in crashed["failure"]
    assert current["commit"] not in ("", crashed["commit"])
    project.skep("rollback", "-p", "watched")
    assert served() == b"one"
    print(project.skep("history", "-p", "watched"), output)
    project.skep("stack", "rm", "watched")
