"""A deploy, an update and a rollback on a local cluster: the end-to-end test of `make test`."""

from __future__ import annotations

from pathlib import Path

from skep.cli.errors import Exit
from tests.support.local_cluster import eventually, local_cluster

STACK = """\
name: shop
services:
  web:
    command: sh -c '{command}'
    deploy:
      replicas: 2
      update_config: {{monitor: {monitor}, failure_action: rollback}}
      rollback_config: {{monitor: 0s}}
"""


def test_deploy_update_and_rollback(tmp_path: Path) -> None:
    file = tmp_path / "shop.yaml"
    with local_cluster(tmp_path / "home", "--workers", "2", stack=None) as cluster:

        def deploy(command: str, monitor: str = "1s") -> int:
            file.write_text(STACK.format(command=command, monitor=monitor))
            return cluster.run("stack", "deploy", "-c", str(file), within_s=120.0).returncode

        def wait_until_running(command: str) -> None:
            def is_running() -> bool:
                tasks = cluster.running("shop_web")
                return [read_command(task["pid"]) for task in tasks] == [command] * 2

            eventually(is_running, 30.0, f"two tasks run {command!r}")

        assert deploy("exec sleep 1001") == Exit.OK
        wait_until_running("sleep 1001")

        assert deploy("exec sleep 1002") == Exit.OK
        wait_until_running("sleep 1002")

        cluster.skep("rollback", "-p", "shop", within_s=120.0)
        wait_until_running("sleep 1001")

        assert deploy("exit 1", monitor="30s") == Exit.ROLLED_BACK
        wait_until_running("sleep 1001")


def read_command(pid: int) -> str:
    """Return the command line of a process, or "" if it has exited."""
    try:
        return Path(f"/proc/{pid}/cmdline").read_text().replace("\0", " ").strip()
    except OSError:
        return ""
