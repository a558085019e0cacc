"""The rsyslog recipe in docs/guides/service-logs.md. The client machine is the log server."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
import yaml

from tests.compose.cluster import create_cluster
from tests.pages import text
from tests.recipes.images import SUITE
from tests.support import dockerd, netns
from tests.support.local_cluster import ROOT, eventually
from tests.support.servers import DockerMachine
from tests.support.suite import suite_root, with_suite

DEADLINE_S = 90.0
# Logs one line, like an application that fails to reach its database.
COMMAND = ["sh", "-c", "echo timeout in $$RELEASE >&2; exec sleep 86400"]


def find_block(content: str) -> str:
    """Return the page's only code block that contains this text."""
    steps = text.read(ROOT / "docs/guides/service-logs.md")
    [block] = [step.text for step in steps if content in step.text]
    return block


def start_rsyslog(machine: DockerMachine, config: str) -> None:
    """Start Debian's rsyslog with this configuration, and wait until it listens."""
    machine.path("/etc/skep-rsyslog.conf").write_text(config)
    # The package creates this directory.
    machine.execute("mkdir", "-p", "/var/spool/rsyslog")
    command = ("/usr/sbin/rsyslogd", "-f", "/etc/skep-rsyslog.conf")
    root = suite_root(SUITE, ["rsyslog"])
    machine.execute(*with_suite(root, *command, "-N1"))
    machine.execute(*with_suite(root, "sh", "-c", '"$@" >/dev/null 2>&1', "sh", *command))
    eventually(lambda: b":5514" in machine.run("ss", "-ltn").stdout, DEADLINE_S, "rsyslog")


def test_store_has_the_lines_of_removed_tasks(tmp_path: Path) -> None:
    if reason := netns.unavailable_reason() or dockerd.unavailable_reason():
        (pytest.skip if os.geteuid() else pytest.fail)(reason)
    with create_cluster(tmp_path, nodes=1) as cluster:
        node, server = cluster.manager, cluster.client
        start_rsyslog(node, find_block("omfwd").replace("logs.example.org", server.address))
        project = cluster.project("shop")

        def deploy(release: str) -> None:
            stack = yaml.safe_load(find_block("driver: syslog"))
            stack["services"]["web"] |= {
                "image": dockerd.BUSYBOX,
                "command": COMMAND,
                "environment": {"RELEASE": release},
                "stop_grace_period": "1s",
            }
            project.write({"compose.yaml": yaml.safe_dump(stack)})
            project.skep("deploy")

        def search() -> str:
            return server.run("sh", "-c", find_block("grep -rh")).stdout.decode()

        # The first release runs while the server is down.
        deploy("first")
        start_rsyslog(server, find_block("omfile"))
        deploy("second")
        assert "timeout in first" in project.skep("logs", "--grep", "timeout")
        project.skep("down", "--yes")
        containers = ("docker", "ps", "--all", "--quiet", "--filter", "name=shop_web")
        eventually(lambda: not node.run(*containers).stdout, DEADLINE_S, "removed containers")

        eventually(lambda: "timeout in second" in search(), DEADLINE_S, "the stored lines")
        # rsyslog can repeat a line when it reconnects.
        lines = sorted(set(search().splitlines()))
        assert [line.split()[-1] for line in lines] == ["first", "second"]

        old = server.path("/var/log/skep-services/2001-01-01.log")
        old.touch()
        os.utime(old, (0, 0))
        server.execute("sh", "-c", find_block("-mtime"))
        assert not old.exists()
        assert "timeout in first" in search()
